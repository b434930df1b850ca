# Runs the application in this folder as a Kubernetes Deployment. Each pod is a member of the cluster, and starts with a
# new address and an empty disk. The bucket must exist.
#
#   tauraft key new members.key
#   kubectl create secret generic app-cluster --from-file=members.key
#   kubectl create secret generic app-bucket --from-literal=AWS_ACCESS_KEY_ID=... --from-literal=AWS_SECRET_ACCESS_KEY=...
#   kubectl apply -f deployment.yaml

apiVersion: v1
kind: Service
metadata:
  name: app-peers
spec:
  clusterIP: None
  # The replicas discover each other through this service's DNS name, so it must list them before they are ready. In a
  # blue-green deployment, it must select the pods of both colours.
  publishNotReadyAddresses: true
  selector: {app: app}
  ports:
    - {name: tauraft, port: 4001}
---
apiVersion: v1
kind: Service
metadata:
  name: app
spec:
  selector: {app: app}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 3
  strategy:
    type: RollingUpdate
    # An old pod stops only after a new one is ready, which means that the new one has the cluster's data.
    # maxSurge must be at least TAURAFT_EXPECT, so that new pods can restore the cluster if all old ones are broken.
    rollingUpdate: {maxSurge: 3, maxUnavailable: 0}
  selector:
    matchLabels: {app: app}
  template:
    metadata:
      labels: {app: app}
    spec:
      terminationGracePeriodSeconds: 90  # covers the preStop hook and gunicorn's graceful_timeout
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: app}
      containers:
        - name: app
          # Build the image with the Dockerfile in this folder, push it to your registry, and put its name here.
          image: registry.example.com/app
          command: [gunicorn, "app:application"]
          env:
            - {name: TAURAFT_DISPOSABLE, value: "true"}
            # A new or restored cluster needs this many replicas. A running one can be scaled down to one.
            - {name: TAURAFT_EXPECT, value: "3"}
            - {name: TAURAFT_LISTEN, value: "0.0.0.0:4001"}
            - {name: TAURAFT_DISCOVERY, value: "dns:app-peers:4001"}
            - {name: TAURAFT_KEY_FILE, value: /keys/members.key}
            - {name: TAURAFT_DATA_DIR, value: /data/node}
            - {name: TAURAFT_BACKUP_URL, value: "s3://your-bucket/app"}
          envFrom:
            - secretRef: {name: app-bucket}
          ports:
            - {name: tauraft, containerPort: 4001}
            - {name: http, containerPort: 8000}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          lifecycle:
            # Keep serving until the load balancer has noticed that the pod is stopping. tauraft needs no hook.
            preStop:
              exec:
                command: [sleep, "2"]
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 10
          resources:
            # The quota for the state is a quarter of the memory limit, here 256 MiB. Restoring a full state takes about
            # 60% of the limit, so the application must fit in the rest.
            requests: {cpu: 250m, memory: 1024Mi}
            limits: {memory: 1024Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /keys, readOnly: true}
      volumes:
        - name: data
          emptyDir: {}
        - name: keys
          secret: {secretName: app-cluster, defaultMode: 0440}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: app
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: app}
