apiVersion: apps/v1
kind: Deployment
metadata:
  name: fencepost-dashboard
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app.kubernetes.io/component: dashboard}
  template:
    metadata:
      labels: {app.kubernetes.io/component: dashboard}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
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
            matchLabels: {app.kubernetes.io/component: dashboard}
      terminationGracePeriodSeconds: 30
      containers:
        - name: dashboard
          image: fencepost
          args: [dashboard]
          envFrom:
            - configMapRef: {name: fencepost}
          env:
            - {name: FENCEPOST_DATABASE_URL_FILE, value: /etc/fencepost/database-url}
            - {name: FENCEPOST_KEYS_FILE, value: /etc/fencepost/keys}
            - {name: FENCEPOST_ENDPOINT_KEYS_FILE, value: /etc/fencepost/endpoint-keys}
            - {name: FENCEPOST_SECRET_KEY_FILE, value: /etc/fencepost/secret-key}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # Extends the ConfigMap's list with the names that callers in the cluster use.
            - name: FENCEPOST_TRUSTED_HOSTS
              value: $(FENCEPOST_TRUSTED_HOSTS),localhost,$(POD_IP),fencepost.$(NAMESPACE),fencepost.$(NAMESPACE).svc,fencepost.$(NAMESPACE).svc.cluster.local
          ports:
            - {name: http, containerPort: 8080}
          # Only /readyz needs the database, so an outage restarts nothing.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Keep serving until the Service has stopped sending new connections.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /etc/fencepost, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
        - name: secrets
          secret:
            secretName: fencepost
            defaultMode: 288  # 0440
            items:
              - {key: database-url, path: database-url}
              - {key: keys, path: keys}
              - {key: endpoint-keys, path: endpoint-keys}
              - {key: secret-key, path: secret-key}
---
apiVersion: v1
kind: Service
metadata:
  name: fencepost
spec:
  selector: {app.kubernetes.io/component: dashboard}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: fencepost-dashboard
spec:
  maxUnavailable: 1
  # No pod is ready during a database outage, which must not block a node's drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/component: dashboard}
