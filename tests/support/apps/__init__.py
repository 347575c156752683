"""The apps that workers under test run."""
