apiVersion: v2
name: dledger
description: A Raft-replicated message broker that is compatible with RocketMQ's clients
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.29.0-0"
