"""The base classes of the further systems."""
