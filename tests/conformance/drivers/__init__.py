"""One driver per interface. A driver translates a request of the table, and returns the result or raises `Failure`."""
