//go:build integration

package repository

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/blob"
	"freehold.dev/freehold/internal/kernel/extent"
	"freehold.dev/freehold/internal/testkit/proctest"
	"freehold.dev/freehold/internal/testkit/s3test"
)

func TestLifecycleInS3(t *testing.T) {
	t.Parallel()
	testLifecycle(t, must(blob.NewS3(blob.S3Config{URL: s3test.New(t).BucketURL() + "/prefix", AccessKey: s3test.AccessKey, SecretKey: s3test.SecretKey})))
}

func TestRecoveryGuide(t *testing.T) {
	t.Parallel()
	proctest.Tool(t, "age")
	const block, size = extent.BlockSize, 300 * extent.BlockSize
	dir := t.TempDir()
	key := template.identity.String()
	expectError(t, os.WriteFile(filepath.Join(dir, "vm-backup-keys.txt"), []byte(key+"\n"), 0o600), nil)
	r := must(Open(blob.Dir(dir), key))
	r.segmentBlocks = 100
	disk, kernel := make([]byte, size), randomExtent(0, extent.MaxData+5).Data
	write := func(name, parent string, extents ...extent.Extent) *Manifest {
		for _, e := range extents {
			clear(disk[e.Offset:e.End()])
			copy(disk[e.Offset:], e.Data)
		}
		description := atlas.BackupDescription{VirtualMachine: "web", FirmwareVars: []byte("vars"), TPMState: []byte("tpm"),
			Name: name}
		return must(r.Write(t.Context(), Source{
			ID: ID{series, name}, Parent: parent, Description: must(json.Marshal(description)), Files: fileSource(kernel),
			Disks: []DiskSource{{"_boot", size, parent != "", stream(extents...)}, {"data", block, false, stream(randomExtent(0, block))}},
		}))
	}
	write("web-monday", "", randomExtent(0, 64*block), randomExtent(90*block, 20*block), randomExtent(120*block, block))
	m := write("web-tuesday", "web-monday", randomExtent(3*block, block), extent.Extent{Offset: 9 * block, Length: 2 * block}, randomExtent(250*block, block))

	page := string(must(os.ReadFile("../../../../docs/how-to/recover-a-disk-without-freehold.md")))
	var script strings.Builder
	for _, match := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(page, -1) {
		script.WriteString(strings.ReplaceAll(match[1], "vm-backups/KEY/SERIES/backups/BACKUP", r.Location(m.ID)))
	}
	run := func() (string, error) {
		cmd := exec.Command("sh", "-ec", script.String())
		cmd.Dir = dir
		output, err := cmd.CombinedOutput()
		return string(output), err
	}
	output, err := run()
	if err != nil || !strings.Contains(output, "web web-tuesday _boot,data,kernel "+r.Location(m.ID)) {
		t.Fatalf("%v:\n%s", err, output)
	}
	for name, want := range map[string][]byte{"web.raw": disk, "vmlinuz": kernel, "vars.fd": []byte("vars"), "tpm2-00.permall": []byte("tpm")} {
		if !bytes.Equal(must(os.ReadFile(filepath.Join(dir, name))), want) {
			t.Errorf("%s has the wrong content", name)
		}
		os.Remove(filepath.Join(dir, name))
	}

	lost := must(r.readIndex(t.Context(), m.ID, m.Disks[0].Segments[0])).packs()[0]
	expectError(t, os.Truncate(filepath.Join(dir, r.objectKey(series, lost.Name)), 1<<20), nil)
	if _, err := run(); err == nil {
		t.Error("the script ignored a damaged object")
	}
	_, err = os.Stat(filepath.Join(dir, "web.raw"))
	expectError(t, err, os.ErrNotExist)
}
