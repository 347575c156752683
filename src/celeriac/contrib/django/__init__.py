"""The parts for Django projects that a project names in its settings or imports."""
