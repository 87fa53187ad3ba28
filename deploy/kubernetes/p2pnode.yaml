# Five members, p2pnode-0 to p2pnode-4, that tolerate one Byzantine member. Each creates its key on its own volume, and
# waits for the genesis:
#   kubectl apply -f deploy/kubernetes/p2pnode.yaml
#   for i in 0 1 2 3 4; do kubectl exec p2pnode-$i -c join -- cat /home/node/member/card.json > card-$i.json; done
#   p2pnode genesis new card-*.json --f 1
#   kubectl create configmap p2pnode-charter --from-file=genesis.json
# To add a member later, scale by one, and let the others admit it: docs/reference/platforms.md.
# Each volume holds its member's record of signatures. Never delete the volume of a member.
apiVersion: v1
kind: Service
metadata:
  name: p2pnode
  labels: {app: p2pnode}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # members find each other while they start
  selector: {app: p2pnode}
  ports: [{name: link, port: 7000}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: p2pnode
  labels: {app: p2pnode}
spec:
  serviceName: p2pnode
  replicas: 5
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: p2pnode}
  template:
    metadata:
      labels: {app: p2pnode}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext: # with that of each container, it meets the Pod Security Standard `restricted`
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch # by default, each mount would make the key readable by the group
      initContainers: # Each shell is process 1, which gets only the signals that it traps, and acts on them in `wait`.
        - name: keygen
          image: &image p2pnode
          imagePullPolicy: IfNotPresent
          command: [sh, -c]
          args:
            - >-
              trap 'exit 143' TERM;
              test -e /home/node/member/card.json || p2pnode keygen /home/node/member
              --name "$NAME" --address "$NAME.p2pnode:7000" & wait $!
          env: [{name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: home, mountPath: /home/node}
            - {name: charter, mountPath: /charter}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
        - name: join # ends when the genesis, or a later change of the network, has this member
          image: *image
          imagePullPolicy: IfNotPresent
          command: [sh, -c]
          args:
            - >-
              trap 'exit 143' TERM;
              until test -e /charter/genesis.json; do sleep 2 & wait $!; done;
              test -e /home/node/member/genesis.json || cp /charter/genesis.json /home/node/member/genesis.json;
              p2pnode members join /home/node/member & wait $!
          securityContext: *confined
          volumeMounts: *mounts
      containers:
        - name: node
          image: *image
          imagePullPolicy: IfNotPresent
          args: [run, /home/node/member, --stay] # a StatefulSet restarts a container that exits
          ports: [{name: link, containerPort: 7000}]
          startupProbe:
            exec: {command: &live [p2pnode, status, /home/node/member, --probe, live]}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 30
          livenessProbe:
            exec: {command: *live}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 10 # as long as a start: a change of members builds the node again
          readinessProbe:
            exec: {command: [p2pnode, status, /home/node/member, --probe, ready]}
            periodSeconds: 15
            timeoutSeconds: 10
          resources:
            requests: {cpu: "1", memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext: *confined
          volumeMounts: *mounts
      volumes:
        - {name: charter, configMap: {name: p2pnode-charter, optional: true}}
        - {name: tmp, emptyDir: {}}
        # A loader's workers pass their batches through it. What they use counts towards the limit of memory.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 1Gi}}
  volumeClaimTemplates:
    - metadata: {name: home}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
