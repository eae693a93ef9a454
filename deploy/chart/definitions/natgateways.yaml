# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: natgateways.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: NATGateway
    plural: natgateways
    singular: natgateway
    categories:
    - juneau
    shortNames:
    - natgw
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
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Routed
      type: string
      jsonPath: .status.conditions[?(@.type=="Routed")].status
    - name: Address
      type: string
      jsonPath: .spec.egressAddress
    - name: Private
      type: string
      jsonPath: .spec.allowedPrivateCIDRs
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
        description: Egress from a Vpc to servers outside the cluster, with SNAT to the address of the Pod's node
          or to an egress address. The Pod's RouteTable also needs a route of type natGateway.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always NATGateway.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              vpc:
                description: The Vpc whose RouteTables may use the gateway. Cannot be changed.
                maxLength: 253
                minLength: 1
                type: string
                x-kubernetes-validations:
                - message: cannot be changed (create another object instead)
                  rule: self == oldSelf
              allowedPrivateCIDRs:
                description: Private addresses outside the cluster that Pods may reach, such as 192.168.7.0/24.
                  All other private addresses are denied. Nodes, the API server, ordinary Pods, Services and metadata
                  addresses are denied even if they are listed.
                items:
                  maxLength: 18
                  type: string
                  x-kubernetes-validations:
                  - message: must be an IPv4 CIDR without host bits, for example 10.80.0.0/24
                    rule: isCIDR(self) && cidr(self).ip().family() == 4 && string(cidr(self).masked()) == self
                maxItems: 64
                type: array
              allowedDomains:
                description: 'If set, Pods reach only the addresses that the node''s nameservers have given out
                  for these names: example.com, `*.example.com` or `*`, each also with :PORT. Without a port: 80
                  and 443. An empty list allows nothing. A private address must also be in allowedPrivateCIDRs.'
                items:
                  maxLength: 262
                  type: string
                maxItems: 1000
                type: array
                nullable: true
              egressAddress:
                description: 'The source address that servers see: one of the Vpc''s egressAddresses. While no node
                  has it, nothing leaves. Default: the address of the Pod''s node.'
                maxLength: 15
                pattern: ^(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])(\.(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])){3}$
                type: string
              externalNetwork:
                type: string
                description: 'This field of the Go project is not supported (remove it: packets leave with the address
                  of the Pod''s node, or with spec.egressAddress).'
                x-kubernetes-validations:
                - rule: 'false'
                  message: 'not supported (remove it: packets leave with the address of the Pod''s node, or with
                    spec.egressAddress)'
            required:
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
              tableID:
                description: The id of the gateway's destination table in the data path, or 0 until it is allocated.
                maximum: 4294967295
                minimum: 0
                type: integer
              domainTableID:
                description: The id that replaces tableID if the gateway has allowedDomains. A node of a release
                  that does not know allowedDomains then finds no id, and allows no egress instead of too much.
                maximum: 4294967295
                minimum: 0
                type: integer
              egressTableID:
                description: The id that replaces tableID and domainTableID if the gateway has an egressAddress.
                  A node of a release that does not know egressAddress then finds no id, and allows no egress.
                maximum: 4294967295
                minimum: 0
                type: integer
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.vpc
