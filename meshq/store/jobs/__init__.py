"""What the store keeps about jobs. `layout` lists the keys, and `records` reads and writes single jobs."""
