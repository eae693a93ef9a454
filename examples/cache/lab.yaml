# Two tenants with the same addresses, and a Redis with a user for each. The passwords are only for a lab.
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
  - {name: main, image: redis, command: [sleep, infinity]}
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
  - {name: main, image: redis, command: [sleep, infinity]}
---
apiVersion: v1
kind: Namespace
metadata:
  name: data
---
apiVersion: v1
kind: Pod
metadata:
  name: redis
  namespace: data
  labels: {app: redis}
spec:
  containers:
  - name: redis
    image: redis
    # The default user must be off, because RESET returns a session to it. The proxy expects one reply for
    # each command, so the users lack the commands that change that.
    command:
    - sh
    - -c
    - |
      exec redis-server - <<END
      protected-mode no
      save ""
      user default off
      user blue on >blue-password ~blue:* +@read +@write +@transaction +ping -@dangerous -scan -randomkey -function
      user green on >green-password ~green:* +@read +@write +@transaction +ping -@dangerous -scan -randomkey -function
      END
    readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata:
  name: redis
  namespace: data
spec:
  selector: {app: redis}
  ports: [{port: 6379}]
