"""The process and its operating system: polling, threads, child processes, the heap and text files."""
