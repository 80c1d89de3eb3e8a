# Two servers of the example page, of which a restart takes only one away.
apiVersion: apps/v1
kind: Deployment
metadata: {name: example}
spec:
  replicas: 2
  selector: {matchLabels: {app: example}}
  template:
    metadata: {labels: {app: example}}
    spec:
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: example}}}
      containers:
        - name: page
          image: coreos/example
          imagePullPolicy: IfNotPresent
          args: [sh, -c, "echo serving; exec httpd -f -p 80 -h /www"]
          readinessProbe: {tcpSocket: {port: 80}, timeoutSeconds: 10}
          # It serves on until the nodes have changed their rules.
          lifecycle: {preStop: {sleep: {seconds: 20}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: example}
spec: {minAvailable: 1, selector: {matchLabels: {app: example}}}
---
apiVersion: v1
kind: Service
metadata: {name: example}
spec: {type: NodePort, selector: {app: example}, ports: [{port: 80, nodePort: 30080}]}
