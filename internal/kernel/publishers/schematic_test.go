package publishers

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
)

// The IDs are those of the real Image Factory. A change would upgrade every machine that has extensions.
func TestSchematicID(t *testing.T) {
	for want, s := range map[string]Schematic{
		PlainSchematic: {},
		"9cba8e32753f91a16c1837ab8abf356af021706ef284aef07380780177d9a06c": {KernelArgs: []string{"noapic", "nolapic"}},
		"ce4c980550dd2ab1b17bbf2b08801c7eb59418eafe8f279833297925d67c7515": {Extensions: []string{"qemu-guest-agent"}},
		"613e1592b2da41ae5e265e8789429f22e121aab91cb4deb6bc3c0b6262961245": {Extensions: []string{"util-linux-tools", "siderolabs/iscsi-tools", "iscsi-tools"}},
	} {
		if got := s.ID(); got != want {
			t.Errorf("the ID of\n%s is %s, want %s", s.encode(), got, want)
		}
		build := TalosBuild{Version: "1.12.6", Schematic: want}
		if got, _ := ParseTalosImage(build.ImageName()); got != build {
			t.Errorf("%s is parsed as %v", build.ImageName(), got)
		}
	}
}

func TestRegister(t *testing.T) {
	for _, test := range []struct {
		status int
		id     string
		ok     bool
	}{{201, PlainSchematic, true}, {201, "other", false}, {405, "", true}, {503, "", false}} {
		factory := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(test.status)
			fmt.Fprintf(w, `{"id":%q}`, test.id)
		}))
		if err := Mirror(factory.URL).Register(t.Context(), Schematic{}); (err == nil) != test.ok {
			t.Errorf("%+v: Register = %v", test, err)
		}
		factory.Close()
	}
}
