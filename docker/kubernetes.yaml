# A mesh in Kubernetes: three servers, each with a name and a disk, and a pool of disposable job hosts.
# docs/guides/kubernetes.md explains the steps.
#
#   docker build -t meshnode -f docker/Dockerfile .
#   kind load docker-image meshnode    # or `minikube image load meshnode`; or push it, and change `image` below
#   meshnode keygen && (umask 077; openssl rand -hex 32 > node.token; openssl rand -hex 32 > model.key)
#   kubectl create secret generic meshnode --from-file=mesh.key --from-file=node.token --from-file=model.key
#   kubectl create secret generic meshnode-provider --from-literal=MESHNODE_PROVIDERS=openai \
#       --from-literal=OPENAI_API_KEY="$OPENAI_API_KEY"    # optional
#   kubectl apply -f docker/kubernetes.yaml
#   kubectl exec meshnode-0 -- meshnode members
#
# No pod accepts code until you start job hosts. Every member can then run jobs and demo selections on them:
#
#   kubectl scale deployment meshnode-workers --replicas=4
#
# A server keeps its vote when it is restarted, evicted or deleted. To scale down, remove one at a time and retire it:
#
#   kubectl scale statefulset meshnode --replicas=4 && kubectl wait --for=delete pod/meshnode-4 --timeout=180s
#   kubectl exec meshnode-0 -- meshnode raft remove meshnode-4    # unless `meshnode status` shows no voter down
#   kubectl delete pvc data-meshnode-4    # never if `raft remove` failed: the mesh may need this volume
#
# Use the image from docker/Dockerfile, or derive one that adds your app and sets MESHNODE_APP=app:app.
apiVersion: v1
kind: Service
metadata:
  name: meshnode
  labels: {app.kubernetes.io/name: meshnode}
spec:
  clusterIP: None # headless: meshnode-0.meshnode is the first node's own address, not a balancer's
  # Joining pods must be able to resolve each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: meshnode}
  ports:
    - {name: gossip, port: 7700, protocol: UDP}
    - {name: relay, port: 7700}
    - {name: inference, port: 7701}
    - {name: coordination, port: 7702}
    - {name: telemetry, port: 7703}
    - {name: real-time, port: 7704}
    - {name: http, port: 7705}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: meshnode
  labels: {app.kubernetes.io/name: meshnode}
spec:
  serviceName: meshnode
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: meshnode}
  template:
    metadata:
      labels: {app.kubernetes.io/name: meshnode}
    spec:
      # Kubernetes service variables (MESHNODE_PORT=tcp://…) would be rejected as invalid settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 150 # drain_timeout_s plus 30 s
      securityContext: # with the container's, this meets the "restricted" Pod Security level
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # or each mount would make every file on the volume group-writable
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: meshnode}
      containers:
        - name: meshnode
          image: meshnode
          imagePullPolicy: IfNotPresent # an image without a tag would otherwise always be pulled from a registry
          args: [start]
          envFrom:
            - secretRef: {name: meshnode-provider, optional: true}
          env:
            # To let every member run code on the servers too, beside the provider's key, uncomment this and add memory.
            # - {name: MESHNODE_ACCEPT_APPS, value: /var/lib/meshnode/apps}
            - name: MESHNODE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MESHNODE_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # These three pods bootstrap the mesh once all are up and none is already a member. Leave this unchanged
            # when adding replicas; they join the existing mesh.
            - name: MESHNODE_SEEDS
              value: meshnode-0.meshnode:7700,meshnode-1.meshnode:7700,meshnode-2.meshnode:7700
            - {name: MESHNODE_BOOTSTRAP_EXPECT, value: "3"}
            - {name: MESHNODE_JOIN_TIMEOUT_S, value: "300"}
            - {name: MESHNODE_KEY_FILE, value: /etc/meshnode/mesh.key}
            # All pods accept the same token and shared API key. Put `off` in model.key to allow only personal keys.
            - {name: MESHNODE_TOKEN_FILE, value: /etc/meshnode/node.token}
            - {name: MESHNODE_MODEL_KEY_FILE, value: /etc/meshnode/model.key}
            # The probes connect to the pod's address. Everything else, including Prometheus, needs a credential.
            - {name: MESHNODE_HTTP_BIND, value: 0.0.0.0}
            - {name: MESHNODE_HTTP_HOSTS, value: meshnode} # add the names that browsers use
          ports:
            - {name: gossip, containerPort: 7700, protocol: UDP}
            - {name: relay, containerPort: 7700}
            - {name: inference, containerPort: 7701}
            - {name: coordination, containerPort: 7702}
            - {name: telemetry, containerPort: 7703}
            - {name: real-time, containerPort: 7704}
            - {name: http, containerPort: 7705}
          startupProbe: # allows time for the join
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
          resources:
            requests: {cpu: 100m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/meshnode}
            - {name: key, mountPath: /etc/meshnode, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: key
          secret: {secretName: meshnode, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi} # runs are stored here, with their projects and results
---
# Drain one machine at a time so that two of the three voters keep quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: meshnode
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: meshnode}
---
# Job hosts run the members' code. They have no vote, no provider key and no lasting disk, so any number may go at once.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: meshnode-workers
  labels: {app.kubernetes.io/name: meshnode-workers}
spec:
  replicas: 0 # applying this file again resets it; delete this line once an autoscaler sets the number
  selector:
    matchLabels: {app.kubernetes.io/name: meshnode-workers}
  template:
    metadata:
      labels: {app.kubernetes.io/name: meshnode-workers}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 150
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: meshnode
          image: meshnode
          imagePullPolicy: IfNotPresent
          args: [start]
          env:
            - name: MESHNODE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MESHNODE_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: MESHNODE_VOTER, value: never}
            - {name: MESHNODE_ACCEPT_APPS, value: /var/lib/meshnode/apps}
            - {name: MESHNODE_JOB_SLOTS, value: "2"}
            - name: MESHNODE_SEEDS
              value: meshnode-0.meshnode:7700,meshnode-1.meshnode:7700,meshnode-2.meshnode:7700
            - {name: MESHNODE_JOIN_TIMEOUT_S, value: "300"}
            - {name: MESHNODE_KEY_FILE, value: /etc/meshnode/mesh.key}
            - {name: MESHNODE_TOKEN_FILE, value: /etc/meshnode/node.token}
            - {name: MESHNODE_MODEL_KEY_FILE, value: /etc/meshnode/model.key}
            - {name: MESHNODE_HTTP_BIND, value: 0.0.0.0}
          ports:
            - {name: http, containerPort: 7705}
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 10 # jobs may keep every core busy
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 10
          resources: # the node and its jobs share this memory
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/meshnode}
            - {name: key, mountPath: /etc/meshnode, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: data
          emptyDir: {}
        - name: key
          secret: {secretName: meshnode, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
