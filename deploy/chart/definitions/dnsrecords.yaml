# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: dnsrecords.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: DNSRecord
    plural: dnsrecords
    singular: dnsrecord
    categories:
    - juneau
    shortNames:
    - dnsr
  scope: Cluster
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Zone
      type: string
      jsonPath: .spec.zone
    - name: Record
      type: string
      jsonPath: .spec.name
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Addresses
      type: string
      jsonPath: .status.addresses
      priority: 1
    - name: TTL
      type: integer
      jsonPath: .spec.ttl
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
        description: The addresses of one name in a DNSZone.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always DNSRecord.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              zone:
                description: The DNSZone that the name is in. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              name:
                description: The name relative to the domain of the zone, for example www or a.b; @ is the domain
                  itself. Cannot be changed.
                maxLength: 253
                pattern: ^(@|[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?(\.[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?)*)$
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              type:
                default: A
                description: The type of the record.
                enum:
                - A
                type: string
              ttl:
                default: 30
                description: How long Pods may cache the answer, in seconds.
                maximum: 86400
                minimum: 1
                type: integer
              sources:
                description: Where the addresses come from. Each item has exactly one field.
                items:
                  x-kubernetes-validations:
                  - message: needs exactly one of ip, networkInterface, vpcEndpoint and podSelector
                    rule: '[has(self.ip), has(self.networkInterface), has(self.vpcEndpoint), has(self.podSelector)].exists_one(given,
                      given)'
                  properties:
                    ip:
                      description: An IPv4 address. It may be outside the Vpc; juneau does not check whether Pods
                        can reach it.
                      maxLength: 15
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IPv4 address
                        rule: isIP(self) && ip(self).family() == 4
                    networkInterface:
                      description: The address of one Pod of the Vpc, while its NetworkInterface is ready.
                      properties:
                        namespace:
                          description: The namespace of the NetworkInterface, which is that of its Pod.
                          maxLength: 63
                          pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$
                          type: string
                        name:
                          description: The name of the NetworkInterface, for example web.eth0 for Pod web.
                          maxLength: 253
                          minLength: 1
                          type: string
                      required:
                      - namespace
                      - name
                      type: object
                    vpcEndpoint:
                      description: The address of a VpcEndpoint of the Vpc.
                      properties:
                        name:
                          description: The name of the VpcEndpoint.
                          maxLength: 253
                          minLength: 1
                          type: string
                      required:
                      - name
                      type: object
                    podSelector:
                      description: The addresses of all Pods of the Vpc that are ready and have certain labels.
                      properties:
                        namespace:
                          description: The namespace of the Pods.
                          maxLength: 63
                          pattern: ^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$
                          type: string
                        interface:
                          default: eth0
                          description: The interface whose address is used. Pods have no other one.
                          enum:
                          - eth0
                          type: string
                        selector:
                          description: Selects the Pods by their labels.
                          x-kubernetes-validations:
                          - message: needs matchLabels or matchExpressions
                            rule: has(self.matchLabels) && size(self.matchLabels) > 0 || has(self.matchExpressions)
                              && size(self.matchExpressions) > 0
                          properties:
                            matchLabels:
                              additionalProperties:
                                maxLength: 63
                                type: string
                              description: The labels that a selected object must have.
                              maxProperties: 64
                              type: object
                            matchExpressions:
                              description: Further conditions on the labels. A selected object must meet all of
                                them.
                              items:
                                x-kubernetes-validations:
                                - message: needs values with In and NotIn, and none with Exists and DoesNotExist
                                  rule: (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values)
                                    > 0)
                                properties:
                                  key:
                                    description: The name of a label.
                                    maxLength: 317
                                    minLength: 1
                                    type: string
                                  operator:
                                    description: What must be true of the label. NotIn also selects objects without
                                      it.
                                    enum:
                                    - In
                                    - NotIn
                                    - Exists
                                    - DoesNotExist
                                    type: string
                                  values:
                                    description: The values that the operators In and NotIn compare the label with.
                                    items:
                                      maxLength: 63
                                      type: string
                                    maxItems: 100
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              maxItems: 16
                              type: array
                          type: object
                      required:
                      - namespace
                      - selector
                      type: object
                  type: object
                maxItems: 100
                minItems: 1
                type: array
            required:
            - zone
            - name
            - sources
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
              addresses:
                description: The addresses that the name resolves to, sorted and without duplicates.
                items:
                  maxLength: 15
                  pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                  type: string
                maxItems: 100
                type: array
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
