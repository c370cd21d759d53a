"""Real servers for the tests: finds them, starts them on free loopback ports, stops them and cleans up."""
