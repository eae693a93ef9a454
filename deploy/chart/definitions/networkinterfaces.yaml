# Made by `juneau crds` from the models in juneau/control/api/resources.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: networkinterfaces.juneau.loutres.me
spec:
  group: juneau.loutres.me
  names:
    kind: NetworkInterface
    plural: networkinterfaces
    singular: networkinterface
    categories:
    - juneau
    shortNames:
    - nic
  scope: Namespaced
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Subnet
      type: string
      jsonPath: .spec.subnet
    - name: Address
      type: string
      jsonPath: .status.address
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Node
      type: string
      jsonPath: .spec.nodeName
      priority: 1
    - name: MAC
      type: string
      jsonPath: .status.macAddress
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
        description: The interface of a Pod in a Subnet. Created by controllers.
        properties:
          apiVersion:
            type: string
            description: Always juneau.loutres.me/v1alpha1.
          kind:
            type: string
            description: Always NetworkInterface.
          metadata:
            type: object
          spec:
            description: The desired state.
            properties:
              podRef:
                description: The Pod that the interface is for.
                properties:
                  name:
                    description: The Pod's name.
                    maxLength: 253
                    minLength: 1
                    type: string
                  uid:
                    description: The Pod's uid.
                    maxLength: 253
                    type: string
                  interface:
                    default: eth0
                    description: The name of the interface inside the Pod.
                    maxLength: 15
                    type: string
                required:
                - name
                type: object
              nodeName:
                description: The node of the Pod. It is empty until the Pod is scheduled.
                maxLength: 253
                type: string
              subnet:
                description: The Subnet that the interface is in.
                maxLength: 253
                minLength: 1
                type: string
              address:
                description: The address that the Pod requests. If this is empty, the Pod gets any free address.
                maxLength: 15
                pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                type: string
            required:
            - podRef
            - subnet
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
                description: The interface's address.
                maxLength: 15
                pattern: ^([0-9]{1,3}(\.[0-9]{1,3}){3})?$
                type: string
              macAddress:
                description: The interface's MAC address.
                maxLength: 17
                pattern: ^([0-9a-f]{2}(:[0-9a-f]{2}){5})?$
                type: string
              podLabels:
                additionalProperties:
                  maxLength: 63
                  type: string
                description: The Pod's labels, for NetworkPolicies on other nodes. The field is missing until they
                  are known.
                type: object
                x-kubernetes-map-type: atomic
              namedPorts:
                description: The Pod's ports that have names, for NetworkPolicies on other nodes.
                items:
                  properties:
                    name:
                      description: The port's name.
                      maxLength: 15
                      type: string
                    protocol:
                      default: TCP
                      description: The port's protocol.
                      maxLength: 4
                      type: string
                    port:
                      description: The port's number.
                      maximum: 65535
                      minimum: 1
                      type: integer
                  required:
                  - name
                  - port
                  type: object
                maxItems: 1024
                type: array
            type: object
            default:
              observedGeneration: 0
        required:
        - metadata
        - spec
        type: object
    selectableFields:
    - jsonPath: .spec.nodeName
