# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: vpcpeerings.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: VpcPeering
    plural: vpcpeerings
    singular: vpcpeering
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
    - name: Vpcs
      type: string
      jsonPath: .spec.vpcs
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
        description: Connects two Vpcs. Each side also needs routes of type vpcPeering.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always VpcPeering.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              vpcs:
                description: The two Vpcs. Their Subnets must not overlap. Cannot be changed.
                items:
                  maxLength: 253
                  minLength: 1
                  type: string
                maxItems: 2
                minItems: 2
                type: array
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              requester:
                type: object
                description: This field of the Go project is not supported (name both Vpcs in spec.vpcs, as in [shop,
                  bank]).
                x-kubernetes-validations:
                - rule: 'false'
                  message: not supported (name both Vpcs in spec.vpcs, as in [shop, bank])
                x-kubernetes-preserve-unknown-fields: true
              accepter:
                type: object
                description: This field of the Go project is not supported (name both Vpcs in spec.vpcs, as in [shop,
                  bank]).
                x-kubernetes-validations:
                - rule: 'false'
                  message: not supported (name both Vpcs in spec.vpcs, as in [shop, bank])
                x-kubernetes-preserve-unknown-fields: true
            required:
            - vpcs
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
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
