{{- $set := merge (dict "name" "nameserver") .Values.nameservers }}
{{- include "dledger.servers" (list . $set "nameserver" (dict "remoting" 9876)) }}
      containers:
        - name: nameserver
          {{- include "dledger.container" (list .Values.image $set.resources) | nindent 10 }}
          args:
            - nameserver
            - start
            - --cluster=/etc/dledger/dledger.toml
            - --name=$(POD_NAME)
            - --listen=0.0.0.0:9876
            - --data=/var/lib/dledger
          env:
            {{- include "dledger.env" $set | nindent 12 }}
          ports:
            - {name: remoting, containerPort: 9876}
          # With its small CPU request, a nameserver can take minutes to start on a busy node.
          startupProbe:
            tcpSocket: {port: remoting}
            periodSeconds: 5
            failureThreshold: 180
          livenessProbe:
            tcpSocket: {port: remoting}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # The next nameserver is not evicted until the brokers have had time to register here.
          readinessProbe:
            tcpSocket: {port: remoting}
            periodSeconds: 5
            timeoutSeconds: 3
            successThreshold: {{ div .Values.warmUpSeconds 5 | add1 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dledger}
            {{- include "dledger.mounts" . | nindent 12 }}
      volumes:
        {{- include "dledger.volumes" . | nindent 8 }}
