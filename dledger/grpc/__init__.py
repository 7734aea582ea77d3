"""HTTP/2, gRPC framing and the message definitions for RocketMQ's 5.x clients."""
