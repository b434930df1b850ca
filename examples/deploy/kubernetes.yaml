# Runs three nodes in Kubernetes. Programs in the same Kubernetes namespace connect with
# tauraft.Client("/raft/app", ["tauraft:4001"], key_file=...).
#
#   tauraft key new members.key
#   kubectl create secret generic tauraft --from-file=members.key
#   kubectl apply -f kubernetes.yaml
#
# A rollout begins with tauraft-2, and waits until each new pod is ready. It ignores the disruption budget, and can stop
# a healthy pod while another one is down. Start a rollout only if this check succeeds, or tauraft-2 itself is down:
#
#   kubectl exec tauraft-2 -- tauraft -n /raft/app can-stop --wait 300
#
# Port 8080 has no TLS, so it serves only the probes and /metrics. For the console and the JSON API, add
# --http-behind-proxy to the arguments, and use them only through an Ingress with TLS or through a forwarded port:
#
#   kubectl port-forward tauraft-0 8080 &
#   kubectl exec tauraft-0 -- tauraft -n /raft/app console

apiVersion: v1
kind: Service
metadata:
  name: tauraft
  labels: {app: tauraft}
spec:
  clusterIP: None
  # The nodes discover each other through this service's DNS name, so it must list them before they are ready.
  publishNotReadyAddresses: true
  selector: {app: tauraft}
  ports:
    - {name: tauraft, port: 4001}
    - {name: http, port: 8080}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tauraft
  labels: {app: tauraft}
spec:
  serviceName: tauraft
  replicas: 3
  # Start the pods together. A pod is not ready without a quorum, so an ordered start would wait forever.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: tauraft}
  template:
    metadata:
      labels: {app: tauraft}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8080"
    spec:
      terminationGracePeriodSeconds: 120  # includes the preStop hook
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: tauraft}
      containers:
        - name: tauraft
          # Build the image with the Dockerfile in this folder, push it to your registry, and put its name here.
          image: registry.example.com/tauraft
          args:
            - up
            - /raft/app
            - --listen=0.0.0.0:4001
            - --discovery=dns
            - --expect=3
            - --key-file=/keys/members.key
            - --http=0.0.0.0:8080
          ports:
            - {name: tauraft, containerPort: 4001}
            - {name: http, containerPort: 8080}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          lifecycle:
            # This hook covers a member that has just failed, and pods that are deleted together. It can only delay the
            # stop by a minute, not prevent it.
            preStop:
              exec:
                command: [tauraft, -n, /raft/app, can-stop, --wait, "60", --reserve]
          livenessProbe:
            httpGet: {path: /livez, port: http}
            initialDelaySeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          resources:
            # The quota for the state is a quarter of the memory limit, here 128 MiB. A pod cannot see its request, so
            # without a limit, the quota would follow the memory of the whole host.
            requests: {cpu: 100m, memory: 512Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /keys, readOnly: true}
      volumes:
        - name: keys
          secret: {secretName: tauraft, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# The budget paces evictions, as when a host is drained. It has no effect on a rollout.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tauraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: tauraft}
