# A base for your overlay. It needs an image, a PostgreSQL, a Secret and FENCEPOST_ENVIRONMENT: see docs/guides/containers.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources: [migrate.yaml, dashboard.yaml, worker.yaml]

labels:
  - pairs: {app.kubernetes.io/name: fencepost}
    includeSelectors: true

# The generated name changes with the settings, which restarts the pods.
configMapGenerator:
  - name: fencepost
    literals:
      - FENCEPOST_LOG_FORMAT=json
      - FENCEPOST_TRUSTED_HOSTS=fencepost
