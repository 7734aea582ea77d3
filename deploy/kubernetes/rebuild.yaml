# Requests the rebuild of a replica at its next start: docs/operations/kubernetes.md.
#     kubectl apply -f deploy/kubernetes/rebuild.yaml
# Delete the ConfigMap when the replica is ready.
apiVersion: v1
kind: ConfigMap
metadata:
  name: rebuild
  namespace: dledger
data:
  # Each value rebuilds a volume once.
  broker-a-1: "1"
