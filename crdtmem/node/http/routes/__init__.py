"""The handlers of the HTTP API's routes, a module for each feature."""
