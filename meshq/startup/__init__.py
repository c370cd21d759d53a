"""What a program needs before it runs: the check for optional dependencies, and the logging setup."""
