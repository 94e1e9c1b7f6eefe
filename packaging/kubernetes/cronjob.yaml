# Backs up a kubeadm cluster's etcd to S3 every six hours, and fails a second job if there is no recent backup.
# Set the image and the bucket, and create the Secret as docs/backup/existing-etcd.md describes.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcd-backup
  namespace: kube-system
spec:
  schedule: "0 */6 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A retry would hide the failure that reports a wiped etcd, because only the first run after the loss fails.
      backoffLimit: 0
      activeDeadlineSeconds: 3600
      template:
        spec:
          restartPolicy: Never
          # kubeadm's etcd listens on the host's loopback address.
          hostNetwork: true
          dnsPolicy: ClusterFirstWithHostNet
          automountServiceAccountToken: false
          nodeSelector:
            node-role.kubernetes.io/control-plane: ""
          tolerations:
            - {key: node-role.kubernetes.io/control-plane, operator: Exists, effect: NoSchedule}
          containers:
            - name: quorate
              image: quorate
              args:
                - etcd-snapshot
                - save
                - --endpoints=https://127.0.0.1:2379
                - --cacert=/etcd/ca.crt
                - --cert=/etcd/client.crt
                - --key=/etcd/client.key
                - --snapshot-compress=zstd
                - --s3
                - --s3-bucket=backups
                - --s3-folder=prod
                - --keep-last=28
              envFrom:
                - secretRef: {name: etcd-backup-s3}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              securityContext:
                # kubeadm's keys belong to root, but reading them needs no capabilities.
                runAsUser: 0
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: ca, mountPath: /etcd/ca.crt, readOnly: true}
                - {name: cert, mountPath: /etcd/client.crt, readOnly: true}
                - {name: key, mountPath: /etcd/client.key, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          # Mount single files, because the same directory also holds the CA's key.
          volumes:
            - {name: ca, hostPath: {path: /etc/kubernetes/pki/etcd/ca.crt, type: File}}
            - {name: cert, hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.crt, type: File}}
            - {name: key, hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.key, type: File}}
            - {name: tmp, emptyDir: {}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcd-backup-check
  namespace: kube-system
spec:
  schedule: "30 1,13 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      activeDeadlineSeconds: 3600
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          containers:
            - name: quorate
              image: quorate
              args: [etcd-snapshot, verify, latest, --s3, --s3-bucket=backups, --s3-folder=prod, --max-age=13h]
              envFrom:
                - secretRef: {name: etcd-backup-s3}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              securityContext:
                runAsUser: 65534
                runAsNonRoot: true
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
