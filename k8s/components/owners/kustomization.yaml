# Owners beside the synchronizers of one cluster; `plaintext` or `tls` of this folder follows it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [owner]
patches:
  - target: {kind: NetworkPolicy, name: synchronizer}
    patch: |-
      - op: add
        path: /spec/ingress/-
        value:
          from:
            - podSelector:
                matchLabels:
                  app.kubernetes.io/part-of: decoupled-diloco
                  app.kubernetes.io/component: owner
          ports:
            - {protocol: TCP, port: 50051}
  - target: {kind: NetworkPolicy, name: learner}
    patch: |-
      - op: add
        path: /spec/egress/-
        value:
          to:
            - podSelector:
                matchLabels:
                  app.kubernetes.io/part-of: decoupled-diloco
                  app.kubernetes.io/component: owner
          ports:
            - {protocol: TCP, port: 50051}
