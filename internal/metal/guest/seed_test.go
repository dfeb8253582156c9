package guest_test

import (
	"bytes"
	"flag"
	"io"
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/diskfs/go-diskfs"
	"github.com/diskfs/go-diskfs/filesystem"
	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

var update = flag.Bool("update", false, "update golden files")

const uidBase = 200000

// newGuests returns a Guests and its base directory, with a directory for each VM.
func newGuests(t *testing.T, ids ...string) (*guest.Guests, string) {
	t.Helper()
	base, err := os.MkdirTemp("", "guest") // t.TempDir is too long for socket paths
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(base) })
	for _, id := range ids {
		if err := os.MkdirAll(filepath.Join(base, "vms", id), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	return guest.New(guest.Config{BaseDir: base, UIDBase: uidBase, Logger: slog.New(slog.DiscardHandler)}), base
}

func fullData() vm.GuestData {
	return vm.GuestData{
		ID: "web-1", InstanceID: "web-1", UID: uidBase + 3, Version: 7, Hostname: "web",
		SSHKeys:  []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJx0 ada@example", `ssh-rsa AAAAB3Nz "quoted": #not a comment`},
		UserData: "#cloud-config\nruncmd:\n  - [touch, /done]\n",
		Metadata: map[string]string{"role": "frontend", "on": "yes", "empty": ""},
		Network: network.GuestConfig{
			MAC: "52:54:00:12:34:56", MTU: 1370,
			Addresses: []netip.Prefix{
				netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("fd00::2/64"),
				netip.MustParsePrefix("10.200.0.7/32"), netip.MustParsePrefix("fd01::7/128"),
			},
			Gateways: []netip.Addr{netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("fe80::1")},
			Routes: []network.Route{{
				To: netip.MustParsePrefix("10.200.0.0/16"), Via: netip.MustParseAddr("10.0.0.1"), Source: netip.MustParseAddr("10.200.0.7"),
			}},
			DNS: []netip.Addr{netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("fd00::1")},
		},
	}
}

// writeSeed writes a seed owned by the current user, which needs no privileges.
func writeSeed(t *testing.T, data vm.GuestData) (*guest.Guests, string) {
	t.Helper()
	_, base := newGuests(t, data.ID)
	guests := guest.New(guest.Config{BaseDir: base, UIDBase: os.Getgid(), Logger: slog.New(slog.DiscardHandler)})
	data.UID = os.Getuid()
	path, err := guests.Seed(t.Context(), data)
	if err != nil {
		t.Fatal(err)
	}
	return guests, path
}

func openSeed(t *testing.T, path string) filesystem.FileSystem {
	t.Helper()
	disk, err := diskfs.Open(path, diskfs.WithOpenMode(diskfs.ReadOnly), diskfs.WithSectorSize(2048))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = disk.Close() })
	fs, err := disk.GetFilesystem(0)
	if err != nil {
		t.Fatal(err)
	}
	return fs
}

func readSeed(t *testing.T, path string) map[string]string {
	t.Helper()
	fs := openSeed(t, path)
	if label := strings.TrimRight(fs.Label(), " "); label != "cidata" {
		t.Errorf("volume label = %q", label)
	}
	entries, err := fs.ReadDir(".")
	if err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for _, entry := range entries {
		f, err := fs.OpenFile("/"+entry.Name(), os.O_RDONLY)
		if err != nil {
			t.Fatal(err)
		}
		content, err := io.ReadAll(f)
		if err != nil {
			t.Fatal(err)
		}
		files[entry.Name()] = string(content)
		info, err := entry.Info()
		if err != nil {
			t.Fatal(err)
		}
		if want := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC); !info.ModTime().Equal(want) {
			t.Errorf("mtime of %s = %v, want %v", entry.Name(), info.ModTime(), want)
		}
	}
	return files
}

// The golden files follow the NoCloud documentation of cloud-init and Talos.
func TestSeedContents(t *testing.T) {
	minimal := vm.GuestData{ID: "a", InstanceID: "a", UID: uidBase + 1, Version: 1, Hostname: "a"}
	for name, data := range map[string]vm.GuestData{"full": fullData(), "minimal": minimal} {
		t.Run(name, func(t *testing.T) {
			_, path := writeSeed(t, data)
			files := readSeed(t, path)
			delete(files, "vendor-data") // the key tests run its script
			if *update {
				for file, content := range files {
					if err := os.MkdirAll(filepath.Join("testdata", name), 0o755); err != nil {
						t.Fatal(err)
					}
					if err := os.WriteFile(filepath.Join("testdata", name, file), []byte(content), 0o600); err != nil {
						t.Fatal(err)
					}
				}
			}
			want := map[string]string{}
			golden, err := filepath.Glob(filepath.Join("testdata", name, "*"))
			if err != nil {
				t.Fatal(err)
			}
			for _, file := range golden {
				content, err := os.ReadFile(file)
				if err != nil {
					t.Fatal(err)
				}
				want[filepath.Base(file)] = string(content)
			}
			if diff := cmp.Diff(want, files); diff != "" {
				t.Errorf("seed (-want +got):\n%s", diff)
			}
		})
	}
}

func TestSeedIsDeterministic(t *testing.T) {
	var seeds [2][]byte
	for i := range seeds {
		_, path := writeSeed(t, fullData())
		var err error
		if seeds[i], err = os.ReadFile(path); err != nil {
			t.Fatal(err)
		}
		// Both seeds may be written within one second, so also check for the current year.
		if year := time.Now().UTC().Format("2006"); bytes.Contains(seeds[i][:20*2048], []byte(year)) {
			t.Errorf("image header contains the current year %s", year)
		}
	}
	if !bytes.Equal(seeds[0], seeds[1]) {
		t.Error("two seeds of the same data differ")
	}
}

// User data, keys and metadata are all at their API limits.
func TestLargestSeed(t *testing.T) {
	data := fullData()
	data.UserData = strings.Repeat("x", 64<<10)
	data.Metadata = map[string]string{"m": strings.Repeat("y", 64<<10)}
	data.SSHKeys = nil
	for range 100 {
		data.SSHKeys = append(data.SSHKeys, "ssh-rsa "+strings.Repeat("k", 16<<10))
	}
	_, path := writeSeed(t, data)
	files := readSeed(t, path)
	if files["user-data"] != data.UserData || strings.Count(files["meta-data"], strings.Repeat("k", 16<<10)) != 100 {
		t.Error("seed is incomplete")
	}
	_, small := writeSeed(t, fullData())
	var sizes [2]int64
	for i, path := range []string{path, small} {
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		sizes[i] = info.Size()
	}
	if sizes[0] != sizes[1] {
		t.Errorf("seed sizes %v depend on the content", sizes)
	}
}

// awkwardStrings are not strings, or not valid, as plain scalars in YAML 1.1.
var awkwardStrings = []string{
	"0000-00-00", "2001-13-45 25:61:61", "=", "<<", "~", "No", "0b_", "0x_", "1_000", "1:30", "._", "", " a ", "\ta\n", "\n\n b\r\n",
	"\x00\x1b\x7f", "a\u0085b\u2028c\u009f", "\ufeff\ufffe", "é😀", `"\`, "!!binary x", "*a", "---", strings.Repeat("long  line ", 30),
}

// Only double quotes mean the same in every YAML version.
func TestSeedQuotesStrings(t *testing.T) {
	for _, s := range awkwardStrings {
		_, path := writeSeed(t, vm.GuestData{ID: "a", InstanceID: "0000-00-00", Hostname: s, SSHKeys: []string{s}, Metadata: map[string]string{s: s}})
		var meta map[string]yaml.Node
		if err := yaml.Unmarshal([]byte(readSeed(t, path)["meta-data"]), &meta); err != nil {
			t.Fatalf("%q: %v", s, err)
		}
		id, hostname, local := meta["instance-id"], meta["hostname"], meta["local-hostname"]
		if id.Style != yaml.DoubleQuotedStyle {
			t.Error("instance-id is not quoted")
		}
		for _, n := range []*yaml.Node{&hostname, &local, meta["public-keys"].Content[0], meta["metadata"].Content[0], meta["metadata"].Content[1]} {
			if n.Style != yaml.DoubleQuotedStyle || n.Value != s {
				t.Errorf("%q was written as %q in style %v", s, n.Value, n.Style)
			}
		}
	}
}

func TestRemoveDeletesSeed(t *testing.T) {
	guests, path := writeSeed(t, fullData())
	for range 2 {
		if err := guests.Remove(t.Context(), "web-1"); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := os.Stat(path); !os.IsNotExist(err) {
		t.Errorf("the seed is still there: %v", err)
	}
}
