"""The messages of the protocols that the engine speaks. `make proto` generates the modules from the .proto files."""
