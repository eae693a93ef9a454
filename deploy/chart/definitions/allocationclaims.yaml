# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: allocationclaims.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: AllocationClaim
    plural: allocationclaims
    singular: allocationclaim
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
    - name: Phase
      type: string
      jsonPath: .status.phase
    - name: Number
      type: integer
      jsonPath: .status.value.number
    - name: IP
      type: string
      jsonPath: .status.value.ip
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
        description: Requests one value of an AllocationPool. Created by controllers.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always AllocationClaim.
          metadata:
            type: object
          spec:
            description: The request.
            properties:
              poolRefs:
                description: The pools to allocate from, tried in this order.
                items:
                  properties:
                    name:
                      description: The AllocationPool's name.
                      maxLength: 253
                      minLength: 1
                      type: string
                  required:
                  - name
                  type: object
                maxItems: 16
                minItems: 1
                type: array
              resourceRef:
                description: The object that the value is for.
                properties:
                  apiVersion:
                    description: The object's apiVersion.
                    maxLength: 253
                    type: string
                  kind:
                    description: The object's kind.
                    maxLength: 63
                    type: string
                  namespace:
                    description: The object's namespace; empty for kinds without namespaces.
                    maxLength: 63
                    type: string
                  name:
                    description: The object's name.
                    maxLength: 253
                    minLength: 1
                    type: string
                  uid:
                    description: The object's uid.
                    maxLength: 253
                    type: string
                required:
                - apiVersion
                - kind
                - name
                type: object
              attribute:
                description: The field of the object that will have the value, for example status.vni.
                maxLength: 253
                type: string
              requestedNumber:
                description: The number that the claim requests. With 0, it gets any free number.
                minimum: 0
                type: integer
              requestedIP:
                description: The address that the claim requests. If this is empty, it gets any free address.
                maxLength: 15
                pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                type: string
            required:
            - poolRefs
            - resourceRef
            - attribute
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
              phase:
                description: Whether a value is allocated.
                enum:
                - Pending
                - Allocated
                type: string
              value:
                description: The value that is allocated to the claim.
                properties:
                  number:
                    description: A number from a pool of type number, or 0 if the value is not a number.
                    minimum: 0
                    type: integer
                  ip:
                    description: An address from a pool of type ip.
                    maxLength: 15
                    pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                    type: string
                type: object
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
