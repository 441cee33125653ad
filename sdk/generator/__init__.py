"""Generates the models and methods of the Python and TypeScript packages from the OpenAPI document."""
