"""The benchmark of socket servers, which tests/bench/scripts/sockets runs."""
