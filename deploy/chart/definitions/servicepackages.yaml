# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicepackages.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: ServicePackage
    plural: servicepackages
    singular: servicepackage
    categories:
    - juneau
  scope: Cluster
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Namespace
      type: string
      jsonPath: .spec.namespace
    - name: Workers
      type: integer
      jsonPath: .spec.workers
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        description: Declares the services of a Python package, whose name it has. Only a cluster admin may write
          it, because it adds variables and files to tenants' Pods. `juneau manifests admin` prints it.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always ServicePackage.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              namespace:
                description: The namespace of the workers' Pods. It must enforce the Pod Security level `restricted`,
                  and belong to no tenant.
                maxLength: 63
                pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$
                type: string
              services:
                description: The package's services, as `juneau manifests` derives them from its code.
                items:
                  properties:
                    name:
                      description: The name of the service, which is also its key in spec.virtualServices of Vpcs
                        and Subnets.
                      maxLength: 253
                      minLength: 1
                      type: string
                    offset:
                      description: 'The position of its address in each Subnet. Default: each Subnet chooses a free
                        address.'
                      maximum: 65536
                      minimum: 0
                      type: integer
                    linkLocalAddress:
                      description: A further address in each Subnet in which it runs. It must be in 169.254.0.0/16,
                        and outside 169.254.77.0/24.
                      maxLength: 15
                      pattern: ^(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])(\.(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}$
                      type: string
                    disabledByDefault:
                      description: Whether it runs only where its setting `enabled` is true.
                      type: boolean
                    choosesSubnets:
                      description: Whether its own code decides in which Subnets it runs.
                      type: boolean
                    podEnv:
                      additionalProperties:
                        maxLength: 131072
                        type: string
                      description: Environment variables that new Pods get in the Subnets in which it runs.
                      maxProperties: 256
                      type: object
                    podFile:
                      description: A file that these Pods get.
                      properties:
                        path:
                          description: The path of the file in the containers.
                          maxLength: 4096
                          pattern: ^/.
                          type: string
                        text:
                          description: Its content.
                          maxLength: 131072
                          type: string
                      required:
                      - path
                      - text
                      type: object
                    settingsSchema:
                      description: 'The JSON Schema of its settings, as text. Default: it has only the setting `enabled`.'
                      maxLength: 1048576
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 64
                minItems: 1
                type: array
              workers:
                default: 1
                description: The number of workers on each node, over which the Vpcs are spread. A change resets
                  the package's connections.
                maximum: 16
                minimum: 1
                type: integer
              metrics:
                description: Whether each node's /metrics shows what the package registers with prometheus_client.
                type: boolean
              stateDirectory:
                description: Whether each node keeps the directory /var/lib/juneau/state/NAME for the workers' user.
                type: boolean
              identityServices:
                description: The link-local or metadata addresses that workers may reach over TCP, each as ADDRESS:PORT.
                  For example, the agent of EKS Pod Identity is at 169.254.170.23:80.
                items:
                  maxLength: 21
                  type: string
                maxItems: 8
                type: array
            required:
            - namespace
            - services
            type: object
          status:
            description: It stays empty. The Pod of each node daemon has a condition with the package's state on
              that node.
            properties:
              observedGeneration:
                description: The generation of the object that this status describes.
                minimum: 0
                type: integer
              conditions:
                description: The conditions that describe the state of the object. Each type occurs at most once.
                items:
                  properties:
                    type:
                      description: The aspect of the object's state, for example Ready.
                      maxLength: 316
                      minLength: 1
                      type: string
                    status:
                      description: Whether the condition holds.
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                      type: string
                    reason:
                      description: The cause as a machine-readable CamelCase word.
                      maxLength: 1024
                      minLength: 1
                      type: string
                    message:
                      description: The cause as human-readable text, and what to do next.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: The generation of the object that this condition describes.
                      minimum: 0
                      type: integer
                    lastTransitionTime:
                      description: The time at which the condition's status last changed.
                      format: date-time
                      type: string
                  required:
                  - type
                  - status
                  - reason
                  type: object
                maxItems: 32
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
            type: object
        required:
        - metadata
        - spec
        type: object
