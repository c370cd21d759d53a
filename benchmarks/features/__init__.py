"""The suite that times each feature through each interface, against a plain baseline."""
