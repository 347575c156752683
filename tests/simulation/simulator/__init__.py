"""A deterministic simulator that runs the real engine against fake time, processes and stores."""
