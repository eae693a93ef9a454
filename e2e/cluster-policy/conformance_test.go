// The conformance suite of ClusterNetworkPolicy, with its namespaces in a Subnet. Choose tests with -test.run.
package conformance

import (
	"context"
	"flag"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/controller-runtime/pkg/client"
	api "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	timeouts "sigs.k8s.io/network-policy-api/conformance/utils/config"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

var (
	kubeconfig = flag.String("cluster", "", "the path of a kubeconfig")
	subnet     = flag.String("subnet", "", "the Subnet of the suite's namespaces")
	image      = flag.String("image", "", "an image with /agnhost and bash")
)

// podAdapter gives the suite's Pods a local image, and removes the servers for SCTP and for node peers.
type podAdapter struct{ client.Client }

func (c podAdapter) Create(ctx context.Context, object client.Object, options ...client.CreateOption) error {
	given, ok := object.(*unstructured.Unstructured)
	if !ok || given.GetKind() != "StatefulSet" {
		return c.Client.Create(ctx, object, options...)
	}
	var set apps.StatefulSet
	if err := runtime.DefaultUnstructuredConverter.FromUnstructured(given.Object, &set); err != nil {
		return err
	}
	set.Spec.PodManagementPolicy = apps.ParallelPodManagement
	pod := &set.Spec.Template.Spec
	if pod.HostNetwork {
		pod.HostNetwork, pod.Containers = false, pod.Containers[:1]
	}
	pod.Containers = slices.DeleteFunc(pod.Containers, func(each core.Container) bool {
		return len(each.Env) > 0 && strings.Contains(each.Env[0].Name, "SCTP")
	})
	for i := range pod.Containers {
		pod.Containers[i].Image = *image
	}
	pod.TerminationGracePeriodSeconds = new(int64(1))
	return c.Client.Create(ctx, &set, options...)
}

func TestConformance(t *testing.T) {
	require.NotEmpty(t, *kubeconfig, "-cluster is required")
	config, err := clientcmd.BuildConfigFromFlags("", *kubeconfig)
	require.NoError(t, err)
	objects, err := client.New(config, client.Options{})
	require.NoError(t, err)
	require.NoError(t, api.Install(objects.Scheme()))

	run := suite.New(suite.Options{
		Client:                     podAdapter{objects},
		ClientSet:                  kubernetes.NewForConfigOrDie(config),
		KubeConfig:                 *config,
		NamespaceLabels:            map[string]string{"juneau.loutres.me/subnet": *subnet},
		EnableAllSupportedFeatures: true,
		TimeoutConfig:              timeouts.TimeoutConfig{RequestTimeout: time.Second}, // each denial waits so long
	})
	run.Setup(t)
	run.Run(t, tests.ConformanceTests)
}
