# locksmithd cordons its node and evicts the pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "corebox:locksmith"}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: "corebox:locksmith"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "corebox:locksmith"}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: "corebox:locksmith"}]
