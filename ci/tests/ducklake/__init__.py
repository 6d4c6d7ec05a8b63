"""DuckLakes for the tests: DuckDB as their writer, their databases, random histories, and the fixture that serves them."""
