# Two tenants with the same addresses, and a PostgreSQL with a user for each. The passwords are only for a lab.
apiVersion: v1
kind: Namespace
metadata: {name: blue}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: blue}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: blue}
spec: {vpc: blue, cidr: 10.80.0.0/24}
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  namespace: blue
  annotations: {juneau.loutres.me/subnet: blue}
spec:
  containers:
  - {name: main, image: postgres, command: [sleep, infinity]}
---
apiVersion: v1
kind: Namespace
metadata: {name: green}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: green}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: green}
spec: {vpc: green, cidr: 10.80.0.0/24}
---
apiVersion: v1
kind: Pod
metadata:
  name: client
  namespace: green
  annotations: {juneau.loutres.me/subnet: green}
spec:
  containers:
  - {name: main, image: postgres, command: [sleep, infinity]}
---
apiVersion: v1
kind: Namespace
metadata:
  name: data
---
apiVersion: v1
kind: Pod
metadata:
  name: postgres
  namespace: data
  labels: {app: postgres}
spec:
  securityContext: {runAsUser: 65534, runAsGroup: 65534}  # PostgreSQL refuses to run as root
  volumes:
  - {name: data, emptyDir: {}}
  containers:
  - name: postgres
    image: postgres
    volumeMounts:
    - {name: data, mountPath: /var/lib/postgresql}
    command:
    - sh
    - -ec
    - |
      PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
      cd /var/lib/postgresql
      initdb --no-sync --no-locale -U postgres db >/dev/null
      echo 'host sameuser all all scram-sha-256' >db/pg_hba.conf
      postgres --single -D db >/dev/null postgres <<END
      CREATE USER blue PASSWORD 'blue-password'
      CREATE USER green PASSWORD 'green-password'
      CREATE DATABASE blue OWNER blue
      CREATE DATABASE green OWNER green
      END
      exec postgres -D db -k '' -h 0.0.0.0
    readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata:
  name: postgres
  namespace: data
spec:
  selector: {app: postgres}
  ports: [{port: 5432}]
