# Three hosts of the key-value store; with more replicas, further ones join them. See docs/deploy.md.
#   multiraft secret new secret
#   kubectl create secret generic multiraft --from-file=secret
#   kubectl apply -f kubernetes.yaml
apiVersion: v1
kind: Service
metadata:
  name: multiraft  # the hosts by name: multiraft-0.multiraft
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # hosts find each other before they are ready
  selector: {app: multiraft}
  ports:
    - {name: hosts, port: 7001}
---
apiVersion: v1
kind: Service
metadata:
  name: multiraft-store  # any host that is ready, for clients
spec:
  selector: {app: multiraft}
  ports:
    - {name: http, port: 8001}
    - {name: redis, port: 6379}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: multiraft
spec:
  podSelector:
    matchLabels: {app: multiraft}
  policyTypes: [Ingress]
  ingress:  # the kubelet's probes need no rule
    - from:
        - podSelector:
            matchLabels: {app: multiraft}
      ports: [{port: 7001}, {port: 8001}]
    - from:
        - podSelector:
            matchLabels: {multiraft-client: "true"}
      ports: [{port: 8001}, {port: 6379}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: multiraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: multiraft}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: multiraft
spec:
  serviceName: multiraft
  replicas: 3
  podManagementPolicy: Parallel  # none of the first three is ready before all are there
  selector:
    matchLabels: {app: multiraft}
  template:
    metadata:
      labels: {app: multiraft}
    spec:
      terminationGracePeriodSeconds: 35
      securityContext:  # what the strictest of Kubernetes' policies ("restricted") asks for
        runAsNonRoot: true
        fsGroup: 999  # the image's user
        fsGroupChangePolicy: OnRootMismatch  # keeps data files private across restarts
        seccompProfile: {type: RuntimeDefault}
      affinity:  # to try it on a single node, take this out
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: multiraft}
      containers:
        - name: multiraft
          image: multiraft  # what the Containerfile makes, as your registry names it
          imagePullPolicy: IfNotPresent
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          command: [sh, -c]
          args:
            - |
              first='["multiraft-0.multiraft:7001","multiraft-1.multiraft:7001","multiraft-2.multiraft:7001"]'
              case $HOSTNAME in
                multiraft-[012]) export MULTIRAFT_KV_PEERS="$first" ;;
                *) export MULTIRAFT_KV_JOIN="$first" ;;
              esac
              export MULTIRAFT_ADVERTISE="$HOSTNAME.multiraft:7001"
              exec multiraft serve --config /etc/multiraft/host.toml
          env:
            - {name: MULTIRAFT_SECRET_FILE, value: /run/secrets/multiraft/secret}
            - {name: MULTIRAFT_KV_HTTP_ALLOWED_HOSTS, value: multiraft-store}  # a name for the certificate
            - {name: MULTIRAFT_KV_REDIS, value: "0.0.0.0:6379"}
            - {name: MULTIRAFT_PROBE_HTTP, value: "0.0.0.0:9001"}
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {memory: 1Gi}
          ports:
            - {name: hosts, containerPort: 7001}
            - {name: http, containerPort: 8001}
            - {name: redis, containerPort: 6379}
            - {name: probes, containerPort: 9001}  # cleartext even with http_tls
          readinessProbe:
            httpGet: {path: /ready, port: probes}
          startupProbe:  # holds off the next one while the host opens its log and restores its groups
            httpGet: {path: /health, port: probes}
            periodSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /health, port: probes}
            failureThreshold: 6
          lifecycle:
            preStop:  # the service stops sending new clients before the host stops listening
              exec: {command: [sleep, "5"]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /run/secrets/multiraft, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: multiraft, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
