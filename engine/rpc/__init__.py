"""Remote procedure calls: protobuf messages, and the generated classes for them."""
