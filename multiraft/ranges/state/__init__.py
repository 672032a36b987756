"""A range's rows in RocksDB: layout, spaces, snapshot streams and cleanup. No routing or data types."""
