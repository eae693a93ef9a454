# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: allocationpools.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: AllocationPool
    plural: allocationpools
    singular: allocationpool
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
    - name: Type
      type: string
      jsonPath: .spec.type
    - name: Capacity
      type: integer
      jsonPath: .status.capacity
    - name: Allocated
      type: integer
      jsonPath: .status.allocated
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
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
        description: An IPAM pool of ids or addresses. Created by controllers.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always AllocationPool.
          metadata:
            type: object
          spec:
            description: What the pool contains.
            properties:
              type:
                description: Whether the pool contains numbers or IP addresses.
                enum:
                - number
                - ip
                type: string
              strategy:
                default: first-fit
                description: How a value is chosen. With first-fit, it is the lowest free value. Only the VNIs of
                  a cluster are drawn at random.
                enum:
                - first-fit
                type: string
              number:
                description: The range of a pool of type number.
                properties:
                  min:
                    description: The first number.
                    minimum: 1
                    type: integer
                  max:
                    description: The last number.
                    minimum: 1
                    type: integer
                required:
                - min
                - max
                type: object
              ip:
                description: The CIDRs of a pool of type ip.
                properties:
                  cidrs:
                    description: The CIDRs to allocate from, in this order.
                    items:
                      maxLength: 18
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IPv4 CIDR without host bits, for example 10.80.0.0/24
                        rule: isCIDR(self) && cidr(self).ip().family() == 4 && string(cidr(self).masked()) == self
                    maxItems: 64
                    minItems: 1
                    type: array
                  excluded:
                    description: Addresses that are never allocated.
                    items:
                      maxLength: 15
                      pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                      type: string
                    maxItems: 4096
                    type: array
                required:
                - cidrs
                type: object
            required:
            - type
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
              capacity:
                description: How many values the pool has.
                minimum: 0
                type: integer
              allocated:
                description: How many values of the pool are in use.
                minimum: 0
                type: integer
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
