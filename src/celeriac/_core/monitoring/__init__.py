"""What workers record for operators."""
