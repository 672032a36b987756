"""The only code that locates a range, forwards a request to its hosts, or keeps requests in order."""
