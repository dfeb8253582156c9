package guest_test

import (
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/testkit/apitest"
)

// metadataClient calls the metadata service of one VM.
type metadataClient struct{ apitest.Client }

// portListener makes every connection appear to come from one port.
type portListener struct {
	net.Listener
	port int
}

type portConn struct {
	net.Conn
	port int
}

func (l portListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	return portConn{c, l.port}, err
}

func (c portConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, 2), Port: c.port} }

// serve returns a client with root's privileges.
func serve(t *testing.T, guests *guest.Guests, id string) metadataClient {
	t.Helper()
	return serveFrom(t, guests, id, 1023)
}

func serveFrom(t *testing.T, guests *guest.Guests, id string, port int) metadataClient {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ended := make(chan error, 1)
	go func() { ended <- guests.Serve(id, portListener{l, port}) }()
	t.Cleanup(func() {
		_ = l.Close()
		if err := <-ended; !errors.Is(err, net.ErrClosed) {
			t.Errorf("Serve ended with %v", err)
		}
	})
	return metadataClient{apitest.Client{T: t, URL: "http://" + l.Addr().String()}}
}

func (s metadataClient) get(path string) (status int, body string) {
	s.T.Helper()
	response := s.Do(http.MethodGet, path, nil)
	return response.Status, string(response.Body)
}

func TestMetadataPaths(t *testing.T) {
	guests, _ := newGuests(t)
	data := fullData()
	guests.Update(data)
	s := serve(t, guests, data.ID)
	for path, want := range map[string]string{
		"/":                                           "2009-04-04\nlatest",
		"/latest":                                     "meta-data/\nuser-data",
		"/latest/":                                    "meta-data/\nuser-data",
		"/2009-04-04/meta-data/instance-id":           "web-1",
		"/2021-03-23/meta-data/local-hostname":        "web",
		"/latest/meta-data/hostname":                  "web",
		"/latest/meta-data/local-ipv4":                "10.0.0.2",
		"/latest/meta-data/ipv6":                      "fd00::2",
		"/latest/meta-data/mac":                       "52:54:00:12:34:56",
		"/latest/meta-data/public-keys/":              "0=key-0\n1=key-1",
		"/latest/meta-data/public-keys/0/":            "openssh-key",
		"/latest/meta-data/public-keys/1/openssh-key": data.SSHKeys[1],
		"/latest/user-data":                           data.UserData,
		"/v1/generation":                              "7\n",
		"/v1/hostname":                                "\"web\"\n",
		"/v1/metadata/role":                           "\"frontend\"\n",
	} {
		if status, body := s.get(path); status != http.StatusOK || body != want {
			t.Errorf("GET %s: %d %q, want %q", path, status, body, want)
		}
	}
	listing := "hostname\ninstance-id\nipv6\nlocal-hostname\nlocal-ipv4\nmac\npublic-keys\npublic-keys/"
	if _, body := s.get("/latest/meta-data/"); body != listing {
		t.Errorf("listing: %q", body)
	}
	for _, path := range []string{"/latest/meta-data/nothing", "/latest/meta-data/public-keys/2/openssh-key", "/yesterday/user-data", "/v1/nothing", "/v1/metadata/nothing", "/latest/meta-data/../user-data/x"} {
		if status, body := s.get(path); status != http.StatusNotFound {
			t.Errorf("GET %s: %d %q", path, status, body)
		}
	}

	var all struct {
		Generation     int64             `json:"generation"`
		Hostname       string            `json:"hostname"`
		Keys           []string          `json:"ssh_keys"`
		KeysGeneration int64             `json:"ssh_keys_generation"`
		Metadata       map[string]string `json:"metadata"`
	}
	_, body := s.get("/v1")
	decoder := json.NewDecoder(strings.NewReader(body))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&all); err != nil {
		t.Fatal(err)
	}
	if all.Generation != 7 || all.Hostname != "web" || !cmp.Equal(all.Keys, data.SSHKeys) || !cmp.Equal(all.Metadata, data.Metadata) {
		t.Errorf("GET /v1: %s", body)
	}
}

func TestEmptyCollectionsAreNotNull(t *testing.T) {
	guests, _ := newGuests(t)
	data := fullData()
	data.SSHKeys, data.Metadata, data.UserData = nil, nil, ""
	guests.Update(data)
	s := serve(t, guests, data.ID)
	if _, body := s.get("/v1/ssh_keys"); body != "[]\n" {
		t.Errorf("keys: %s", body)
	}
	if _, body := s.get("/v1/metadata"); body != "{}\n" {
		t.Errorf("metadata: %s", body)
	}
	if status, _ := s.get("/latest/user-data"); status != http.StatusNotFound {
		t.Errorf("no user data: %d", status)
	}
}

// IMDSv2 clients request a token and send it with every request.
func TestIMDSv2Token(t *testing.T) {
	guests, _ := newGuests(t)
	guests.Update(fullData())
	s := serve(t, guests, "web-1")
	token := string(s.Do(http.MethodPut, "/latest/api/token", nil, "X-aws-ec2-metadata-token-ttl-seconds", "60").Want(http.StatusOK).Body)
	if token == "" {
		t.Fatal("the token is empty")
	}
	s.Do(http.MethodGet, "/latest/meta-data/hostname", nil, "X-aws-ec2-metadata-token", token).Want(http.StatusOK)
	s.Do(http.MethodGet, "/latest/meta-data/hostname", nil, "X-Forwarded-For", "10.0.0.9").Want(http.StatusForbidden)
}

func TestMetadataIsolation(t *testing.T) {
	guests, _ := newGuests(t)
	one, other := fullData(), fullData()
	other.ID, other.Hostname, other.UserData = "other", "other", "secret of the other"
	guests.Update(one)
	s, unknown := serve(t, guests, one.ID), serve(t, guests, other.ID)
	response := unknown.Do(http.MethodGet, "/v1", nil).Want(http.StatusServiceUnavailable)
	if response.Header.Get("Retry-After") == "" {
		t.Error("no Retry-After for a VM that is not known yet")
	}
	guests.Update(other)
	if _, body := s.get("/v1/hostname"); body != "\"web\"\n" {
		t.Errorf("hostname: %s", body)
	}
	if _, body := unknown.get("/latest/user-data"); body != other.UserData {
		t.Errorf("user data of the other: %q", body)
	}
	if err := guests.Remove(t.Context(), other.ID); err != nil {
		t.Fatal(err)
	}
	if status, _ := unknown.get("/latest/user-data"); status != http.StatusServiceUnavailable {
		t.Errorf("a VM that is gone: %d", status)
	}
}

func TestStaleUpdateIsIgnored(t *testing.T) {
	guests, _ := newGuests(t)
	data := fullData()
	guests.Update(data)
	s := serve(t, guests, data.ID)
	for version, want := range []struct {
		version int64
		want    string
	}{{6, "web"}, {7, "same"}, {8, "newer"}} {
		next := data
		next.Version, next.Hostname = want.version, []string{"older", "same", "newer"}[version]
		guests.Update(next)
		if _, body := s.get("/v1/hostname"); body != "\""+want.want+"\"\n" {
			t.Errorf("after version %d: %s", want.version, body)
		}
	}
}

func TestLongPoll(t *testing.T) {
	guests, _ := newGuests(t)
	data := fullData()
	guests.Update(data)
	s := serve(t, guests, data.ID)
	first := s.Do(http.MethodGet, "/v1", nil)
	etag := first.Header.Get("ETag")
	s.Do(http.MethodGet, "/v1", nil, "If-None-Match", etag).Want(http.StatusNotModified)

	type reply struct{ etag, body string }
	replies := make(chan reply)
	go func() {
		response := s.Do(http.MethodGet, "/v1", nil, "If-None-Match", etag, "Prefer", "wait=60")
		replies <- reply{response.Header.Get("ETag"), string(response.Body)}
	}()
	data.Version, data.Metadata = 8, map[string]string{"role": "backend"}
	guests.Update(data)
	got := <-replies
	if got.etag == etag || got.etag == "" || !strings.Contains(got.body, "backend") {
		t.Errorf("long poll = %+v", got)
	}
}

func TestTalosConfigIsNotServed(t *testing.T) {
	guests, _ := newGuests(t)
	data := fullData()
	s := serve(t, guests, data.ID)
	for text, want := range map[string]int{
		"version: v1alpha1\ndebug: false\nmachine:\n    token: secret\n":     http.StatusNotFound,
		"cluster:\n  token: secret\nmachine:\n  type: worker\n":              http.StatusNotFound,
		"# A comment\n---\napiVersion: v1alpha1\nkind: SideroLinkConfig\n":   http.StatusNotFound,
		"#cloud-config\nwrite_files:\n- content: |\n    version: v1alpha1\n": http.StatusOK,
	} {
		data.UserData = text
		guests.Update(data)
		for _, path := range []string{"/latest/user-data", "/2009-04-04/user-data/"} {
			if status, _ := s.get(path); status != want {
				t.Errorf("%s with %q: status %d, want %d", path, text, status, want)
			}
		}
	}
}
