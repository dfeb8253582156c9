package main

import (
	"bytes"
	"encoding/binary"
	"net/netip"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestGrowEntry(t *testing.T) {
	table := make([]byte, 512)
	table[510], table[511] = 0x55, 0xaa
	entry := table[446+16:]
	binary.LittleEndian.PutUint32(entry[8:], 2048)
	binary.LittleEndian.PutUint32(entry[12:], 1000)

	if grown, err := growEntry(table, 2, 2048, 10_000); !grown || err != nil {
		t.Fatalf("grown %v, %v", grown, err)
	}
	if got := binary.LittleEndian.Uint32(entry[12:]); got != 10_000-2048 {
		t.Errorf("got %d sectors", got)
	}
	if grown, err := growEntry(table, 2, 2048, 10_000); grown || err != nil {
		t.Errorf("again: grown %v, %v", grown, err)
	}
	// The disk exceeds the MBR's limit.
	if grown, err := growEntry(table, 2, 2048, 1<<40); !grown || err != nil || binary.LittleEndian.Uint32(entry[12:]) != 1<<32-1-2048 {
		t.Errorf("a huge disk: grown %v, %v", grown, err)
	}
	for name, change := range map[string]func(table []byte) (int, uint32){
		"no table":         func(table []byte) (int, uint32) { table[510] = 0; return 2, 2048 },
		"begins elsewhere": func([]byte) (int, uint32) { return 2, 2049 },
		"no such number":   func([]byte) (int, uint32) { return 5, 2048 },
	} {
		other := slices.Clone(table)
		number, start := change(other)
		if _, err := growEntry(other, number, start, 1<<41); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}

func TestFileSystemLabels(t *testing.T) {
	image := make([]byte, 64<<10)
	for _, label := range []func() (string, error){
		func() (string, error) { return ext4Label(bytes.NewReader(image)) },
		func() (string, error) { return isoLabel(bytes.NewReader(image)) },
		func() (string, error) { return ext4Label(bytes.NewReader(nil)) },
		func() (string, error) { return isoLabel(bytes.NewReader(nil)) },
	} {
		if got, err := label(); err == nil {
			t.Errorf("got label %q from an empty image", got)
		}
	}
	binary.LittleEndian.PutUint16(image[1024+56:], 0xef53)
	copy(image[1024+120:], "freehold-root")
	copy(image[16*2048:], "\x01CD001\x01")
	copy(image[16*2048+40:], "cidata                          ")
	if got, err := ext4Label(bytes.NewReader(image)); got != "freehold-root" || err != nil {
		t.Errorf("ext4: %q, %v", got, err)
	}
	if got, err := isoLabel(bytes.NewReader(image)); got != "cidata" || err != nil {
		t.Errorf("ISO 9660: %q, %v", got, err)
	}
}

func TestLastLine(t *testing.T) {
	for content, want := range map[string]struct {
		number int64
		whole  int
	}{
		"":                     {0, 0},
		"1 a 5":                {0, 0},
		"1 a 5\n":              {1, 6},
		"1 a 5\n2 a 9\n":       {2, 12},
		"1 a 5\n2 a 9\n3 a":    {2, 12},
		"41 a 5\n42 b 9\n\x00": {42, 14},
	} {
		if number, whole := lastLine([]byte(content)); number != want.number || whole != want.whole {
			t.Errorf("%q: line %d, %d bytes", content, number, whole)
		}
	}
}

func seedOf(files map[string]string) (seed, error) {
	return parseSeed(func(name string) ([]byte, error) {
		content, ok := files[name]
		if !ok {
			return nil, os.ErrNotExist
		}
		return []byte(content), nil
	})
}

func TestParseSeed(t *testing.T) {
	s, err := seedOf(map[string]string{
		"meta-data": "instance-id: i-1\nlocal-hostname: web\npublic-keys:\n  a: key-a\n  b: key-b\n",
		"user-data": "#cloud-config\nhostname: other\nssh_authorized_keys: [key-c]\nruncmd:\n  - echo 1\n  - [touch, 2]\n",
		"network-config": `version: 2
ethernets:
  anything:
    match: {macaddress: "52:54:00:AA:00:01"}
    mtu: 1370
    addresses: [10.0.0.2/24, "fd00::2/64"]
    gateway4: 10.0.0.1
    routes:
      - {to: default, via: "fe80::1"}
      - {to: 10.9.0.0/16, via: 10.8.0.1, from: 10.0.0.2}
    nameservers: {addresses: [10.0.0.1]}
`,
	})
	if err != nil {
		t.Fatal(err)
	}
	if s.meta.InstanceID != "i-1" || s.meta.LocalHostname != "web" || !cmp.Equal(s.meta.keys(), []string{"key-a", "key-b"}) {
		t.Errorf("meta-data: %+v", s.meta)
	}
	if s.config.Hostname != "other" || !cmp.Equal(s.config.Keys, []string{"key-c"}) || len(s.config.RunCmd) != 2 {
		t.Errorf("user-data: %+v", s.config)
	}
	if s.network.find("eth0", "52:54:00:aa:00:02") != nil {
		t.Error("matched the wrong interface")
	}
	e := s.network.find("eth0", "52:54:00:aa:00:01")
	if e == nil {
		t.Fatal("the interface is not found")
	}
	p, err := e.plan()
	if err != nil {
		t.Fatal(err)
	}
	want := plan{
		mtu:       1370,
		addresses: []netip.Prefix{netip.MustParsePrefix("10.0.0.2/24"), netip.MustParsePrefix("fd00::2/64")},
		routes: []plannedRoute{
			{to: netip.MustParsePrefix("0.0.0.0/0"), via: netip.MustParseAddr("10.0.0.1")},
			{to: netip.MustParsePrefix("::/0"), via: netip.MustParseAddr("fe80::1"), onLink: true},
			{to: netip.MustParsePrefix("10.9.0.0/16"), via: netip.MustParseAddr("10.8.0.1"), src: netip.MustParseAddr("10.0.0.2"), onLink: true},
		},
		nameservers: []netip.Addr{netip.MustParseAddr("10.0.0.1")},
	}
	if diff := cmp.Diff(want, p, cmp.AllowUnexported(plan{}, plannedRoute{}), cmp.Comparer(func(a, b netip.Addr) bool { return a == b }), cmp.Comparer(func(a, b netip.Prefix) bool { return a == b })); diff != "" {
		t.Errorf("plan (-want +got):\n%s", diff)
	}
}

func TestParseSeedErrors(t *testing.T) {
	s, err := seedOf(map[string]string{"meta-data": "instance-id: i-1\npublic-keys: [a, ' b ', '']\n", "user-data": "#!/bin/sh\n"})
	if err != nil || s.network != nil || !cmp.Equal(s.meta.keys(), []string{"a", "b"}) || string(s.userData) != "#!/bin/sh\n" {
		t.Errorf("a small seed: %+v, %v", s, err)
	}
	s, err = seedOf(map[string]string{"meta-data": "instance-id: i-1\n", "network-config": "{", "user-data": "#cloud-config\n[[["})
	if err == nil || !strings.Contains(err.Error(), "network-config") || !strings.Contains(err.Error(), "user-data") || s.meta.InstanceID != "i-1" {
		t.Errorf("a broken seed: %+v, %v", s, err)
	}
	for name, e := range map[string]ethernet{
		"address": {Addresses: []string{"10.0.0.2"}},
		"gateway": {Gateway4: "here"},
		"route":   {Routes: []route{{To: "there", Via: "10.0.0.1"}}},
		"source":  {Routes: []route{{To: "default", Via: "10.0.0.1", From: "me"}}},
	} {
		if _, err := e.plan(); err == nil {
			t.Errorf("invalid %s was accepted", name)
		}
	}
}

func TestCommandLines(t *testing.T) {
	for _, c := range []struct {
		entry any
		want  []string
	}{
		{"echo $HOME", []string{"/bin/sh", "-c", "echo $HOME"}},
		{[]any{"touch", 2}, []string{"touch", "2"}},
		{[]any{}, nil},
		{nil, nil},
		{map[string]any{}, nil},
	} {
		got, err := commandLine(c.entry)
		if !cmp.Equal(got, c.want) || (err == nil) != (c.want != nil) {
			t.Errorf("%v: %q, %v", c.entry, got, err)
		}
	}
}

func TestIsPowerButton(t *testing.T) {
	event := func(kind, code uint16, value uint32) []byte {
		e := make([]byte, inputEventBytes)
		binary.LittleEndian.PutUint16(e[16:], kind)
		binary.LittleEndian.PutUint16(e[18:], code)
		binary.LittleEndian.PutUint32(e[20:], value)
		return e
	}
	if !isPowerButton(event(1, 116, 1)) {
		t.Error("power button press was not detected")
	}
	if isPowerButton(event(1, 116, 0)) || isPowerButton(event(1, 30, 1)) || isPowerButton(event(0, 116, 1)) {
		t.Error("another event was detected as a power button press")
	}
}
