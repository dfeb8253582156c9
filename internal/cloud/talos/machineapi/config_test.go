package machineapi

import (
	"crypto/tls"
	"net"
	"strings"
	"testing"
	"time"

	cosiv1alpha1 "github.com/cosi-project/runtime/api/v1alpha1"
	configpb "github.com/siderolabs/talos/pkg/machinery/api/resource/config"
	configres "github.com/siderolabs/talos/pkg/machinery/resources/config"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"
)

func TestMachineCannotSendExpandingConfig(t *testing.T) {
	spec, err := proto.Marshal(&configpb.MachineConfigSpec{
		YamlMarshalled: []byte("machine: {certSANs: [&a " + strings.Repeat("x", 100_000) + strings.Repeat(", *a", 200) + "]}"),
	})
	if err != nil {
		t.Fatal(err)
	}
	ca := newCA(t)
	pair, err := tls.X509KeyPair(ca.leaf("127.0.0.1", time.Now().Add(time.Hour)))
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	// The responses to Get and List have the same encoding.
	g := grpc.NewServer(grpc.Creds(credentials.NewServerTLSFromCert(&pair)), grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		return s.SendMsg(&cosiv1alpha1.GetResponse{Resource: &cosiv1alpha1.Resource{
			Metadata: &cosiv1alpha1.Metadata{Type: configres.MachineConfigType, Version: "1", Phase: "running"},
			Spec:     &cosiv1alpha1.Spec{ProtoSpec: spec},
		}})
	}))
	go g.Serve(l)
	defer g.Stop()
	c, err := TCP().DialSecured(l.Addr().String(), ca.credentials())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, errList := c.cosi.List(t.Context(), configMetadata())
	for _, err := range []error{c.readConfig(t.Context(), &Observation{}), errList} {
		if err == nil || !strings.Contains(err.Error(), "YAML is too large") {
			t.Errorf("got %v", err)
		}
	}
}
