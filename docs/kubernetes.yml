# Three nodes of Floe. docs/src/containers.md says how the cluster is founded.

apiVersion: v1
kind: Service
metadata:
  name: floe
spec:
  # One name for all nodes. They need it to find each other before they are ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: floe}
  ports:
    - {name: floe, port: 7401}
    - {name: metrics, port: 9101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: floe
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: floe}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: floe
spec:
  serviceName: floe
  replicas: 3
  # After all have stopped, no node gets ready alone.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: floe}
  template:
    metadata:
      labels: {app: floe}
    spec:
      # The wait of the preStop hook, and 30 s for the stop itself.
      terminationGracePeriodSeconds: 330
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: floe}
      securityContext:
        runAsNonRoot: true
        fsGroup: 7401
        # For io_uring: {type: Localhost, localhostProfile: floe.json}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: floe
          image: floe
          command: [sh, -c]
          args:
            - |
              entry="--join floe:7401"
              if [ "$POD" = "$FOUNDER" ] && [ ! -e /data/floe/node.floe ]; then entry=--new; fi
              exec floe node $entry --dir /data/floe --listen "$POD_IP:7401" --metrics "$POD_IP:9101" --set cores=auto
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: FOUNDER, valueFrom: {configMapKeyRef: {name: floe-founder, key: pod, optional: true}}}
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, 'floe may-stop --endpoints "$POD_IP:7401" --wait 300']
          # An update goes on when all voters of all shards are back, and have caught up.
          # There is no liveness probe, because a fault that all nodes share would restart all of them at once.
          readinessProbe:
            httpGet: {path: /ready, port: 9101}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            limits: {cpu: 2, memory: 3Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
