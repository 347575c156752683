"""What every task depends on."""
