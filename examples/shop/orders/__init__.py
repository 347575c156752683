"""Products, orders and their exports."""
