package qemu

import "testing"

func TestSummarizeOutput(t *testing.T) {
	for log, want := range map[string]string{
		"": "",
		"qemu-system-x86_64: Features 0x130afffaf unsupported.\nqemu-system-x86_64: error while loading state of device '0000:00:02.0/virtio-net'\n": "Features 0x130afffaf unsupported.; error while loading state of device '0000:00:02.0/virtio-net'",
		"/usr/bin/qemu-system-x86_64: -drive file=/srv/my vms/a/disk,if=none: Could not open '/srv/my vms/a/disk': Permission denied":                "-drive file=PATH,if=none: Could not open 'PATH': Permission denied",
		"terminating on signal 15 from pid 4711 (/usr/bin/kill)":                                                                                     "terminating on signal 15 from pid ID (PATH)",
		"load failed: Input/output error\x1b\xff":                                                                                                    "load failed: Input/output error",
		"1\n2\n3\n\n4\n5\n6\n7\n": "2; 3; 4; 5; 6; 7",
	} {
		if got := summarizeOutput(log, "/srv/my vms"); got != want {
			t.Errorf("summarizeOutput(%q) = %q, want %q", log, got, want)
		}
	}
}
