# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: transitgatewayroutetables.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: TransitGatewayRouteTable
    plural: transitgatewayroutetables
    singular: transitgatewayroutetable
    categories:
    - juneau
    shortNames:
    - tgwrt
  scope: Cluster
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Gateway
      type: string
      jsonPath: .spec.transitGateway
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Routes-Active
      type: string
      jsonPath: .status.conditions[?(@.type=="RoutesActive")].status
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
        description: The routes of a TransitGateway. The default table has the name of the gateway.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always TransitGatewayRouteTable.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              transitGateway:
                description: The TransitGateway that the table belongs to. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              routes:
                description: Static routes. They take precedence over propagated routes to the same destination.
                items:
                  properties:
                    dst:
                      description: The destination CIDR.
                      maxLength: 18
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IPv4 CIDR without host bits, for example 10.80.0.0/24
                        rule: isCIDR(self) && cidr(self).ip().family() == 4 && string(cidr(self).masked()) == self
                    attachment:
                      description: The TransitGatewayAttachment of the Vpc that packets are forwarded to. If this
                        is empty, they are dropped.
                      maxLength: 253
                      type: string
                    blackhole:
                      type: boolean
                      description: 'This field of the Go project is not supported (remove it: a route without the
                        field attachment drops its packets).'
                      x-kubernetes-validations:
                      - rule: 'false'
                        message: 'not supported (remove it: a route without the field attachment drops its packets)'
                  required:
                  - dst
                  type: object
                maxItems: 256
                type: array
            required:
            - transitGateway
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
              tableID:
                description: The table's id in the data path, or 0 until it is allocated.
                maximum: 4294967295
                minimum: 0
                type: integer
              routes:
                description: All routes of the table.
                items:
                  properties:
                    dst:
                      description: The destination CIDR.
                      maxLength: 18
                      type: string
                      x-kubernetes-validations:
                      - message: must be an IPv4 CIDR without host bits, for example 10.80.0.0/24
                        rule: isCIDR(self) && cidr(self).ip().family() == 4 && string(cidr(self).masked()) == self
                    attachment:
                      description: The TransitGatewayAttachment that packets are forwarded to.
                      maxLength: 253
                      type: string
                    vpc:
                      description: The Vpc that packets are forwarded to.
                      maxLength: 253
                      type: string
                    origin:
                      description: Where the route comes from. A static route is in `spec.routes`, and a propagated
                        one leads to a Subnet of an attached Vpc.
                      enum:
                      - static
                      - propagated
                      type: string
                    state:
                      description: Whether the route works. A Blackhole drops packets.
                      enum:
                      - Active
                      - Blackhole
                      type: string
                    reason:
                      description: Why packets are dropped, as a machine-readable word. A stored status may lack
                        it.
                      maxLength: 128
                      type: string
                    message:
                      description: Why packets are dropped, and what to do.
                      maxLength: 1024
                      type: string
                  required:
                  - dst
                  - origin
                  - state
                  type: object
                maxItems: 4096
                type: array
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
