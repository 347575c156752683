"""The journals of durable tasks: their storage, index and display, and the events and outcomes that they wait for."""
