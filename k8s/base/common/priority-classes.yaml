# Every merge depends on a synchronizer, so learners are preempted first when capacity is short.
# These and the namespace are the only cluster-scoped resources; components/namespaced omits them.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: diloco-synchronizer
description: Synchronizers of Decoupled DiLoCo and their Redis.
value: 100000
globalDefault: false
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: diloco-learner
description: Learners of Decoupled DiLoCo. They may be preempted, and never preempt other pods.
value: 1000
globalDefault: false
preemptionPolicy: Never
