# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: vpcendpoints.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: VpcEndpoint
    plural: vpcendpoints
    singular: vpcendpoint
    categories:
    - juneau
    shortNames:
    - vpce
  scope: Cluster
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Vpc
      type: string
      jsonPath: .spec.vpc
    - name: Address
      type: string
      jsonPath: .status.address
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Service
      type: string
      jsonPath: .spec.service.name
      priority: 1
    - name: Reason
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
      priority: 1
    schema:
      openAPIV3Schema:
        description: Puts one Kubernetes Service behind an address of a Vpc.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always VpcEndpoint.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              vpc:
                description: The Vpc whose Pods may use the endpoint. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              service:
                description: The Service to reach. It may be changed unless ingress or serveClusterIP is true. The
                  endpoint keeps its address.
                properties:
                  namespace:
                    description: The Service's namespace.
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$
                    type: string
                  name:
                    description: The Service's name.
                    maxLength: 63
                    pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$
                    type: string
                required:
                - namespace
                - name
                type: object
              dnsNames:
                description: 'Names that resolve to the endpoint''s address for Pods of the Vpc: full names, in
                  lower case and without a final dot. `*.example.com` matches all names below example.com. An exact
                  name takes precedence.'
                items:
                  maxLength: 253
                  pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$|^\*\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*$
                  type: string
                maxItems: 64
                type: array
                x-kubernetes-list-type: set
              ingress:
                description: 'Creates a second Service, which an Ingress can use as its backend. For the Service
                  web, it is named web-juneau, in the same namespace. Its only backend is this VpcEndpoint''s address,
                  unless maxPodAddresses is set. Needs vpc: default.'
                type: boolean
              serveClusterIP:
                description: 'Lets ordinary Pods and nodes also reach the Service''s TCP ports at its ClusterIP,
                  and so by its usual name. Needs vpc: default.'
                type: boolean
              maxPodAddresses:
                description: 'Gives each backend Pod an address of its own from the endpointPool, up to this number,
                  and lists them in the ingress Service. After a Pod has gone, its address counts towards this number
                  for ten more minutes. Needs ingress. Default: none.'
                maximum: 256
                minimum: 0
                type: integer
              address:
                description: The address to use, from the Vpc's endpointPool. If this is empty, a new endpoint gets
                  any free address, and an existing one keeps its address.
                maxLength: 15
                pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                type: string
            required:
            - vpc
            - service
            type: object
          status:
            description: The observed state, written by the controller.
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
              address:
                description: The address at which Pods of the Vpc reach the Service.
                maxLength: 15
                pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                type: string
              allocationClaim:
                description: The AllocationClaim that holds the address.
                maxLength: 253
                type: string
              podAddresses:
                description: The addresses of single Pods, for spec.maxPodAddresses.
                items:
                  properties:
                    pod:
                      description: The name of a Pod in the Service's namespace.
                      maxLength: 253
                      minLength: 1
                      type: string
                    address:
                      description: The address that leads only to this Pod.
                      maxLength: 15
                      pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                      type: string
                    freedAt:
                      description: The time at which the Pod stopped being a backend. The address then leads nowhere,
                        and is released ten minutes later.
                      format: date-time
                      type: string
                  required:
                  - pod
                  - address
                  type: object
                maxItems: 256
                type: array
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.vpc
