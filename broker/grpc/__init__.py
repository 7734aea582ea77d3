"""gRPC service for RocketMQ 5.x clients.

Most calls are translated into remoting requests and passed to the broker's ordinary handlers. The
service and protobuf are imported on the first gRPC connection.
"""
