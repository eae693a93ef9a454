# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicenatattachments.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: ServiceNATAttachment
    plural: servicenatattachments
    singular: servicenatattachment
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
    - name: Node
      type: string
      jsonPath: .spec.nodeName
    - name: Vpc
      type: string
      jsonPath: .spec.vpc
    - name: IP
      type: string
      jsonPath: .status.assignedIP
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
        description: A node's SNAT address for connections to Services of a provider Vpc. Created by controllers.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always ServiceNATAttachment.
          metadata:
            type: object
          spec:
            description: The node and the Vpc.
            properties:
              nodeName:
                description: The node that uses the SNAT address. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              vpc:
                description: The provider Vpc. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
            required:
            - nodeName
            - vpc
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
              assignedIP:
                description: The source address that Services of the Vpc see for connections from other Vpcs through
                  this node.
                maxLength: 15
                pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                type: string
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.vpc
    - jsonPath: .spec.nodeName
