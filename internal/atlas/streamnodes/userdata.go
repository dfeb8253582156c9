package streamnodes

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	_ "embed" // for the script
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/template"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/deploy/systemd"
)

// maxExpanded limits the size of compressed user data after decompression.
const maxExpanded = 1 << 20

//go:embed install.sh.tmpl
var installText string

var installTemplate = template.Must(template.New("install").Funcs(template.FuncMap{
	"quote":     func(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" },
	"agentUnit": func() string { return systemd.AgentUnit },
	"agentUser": func() string { return systemd.AgentUser },
	"dropIn":    func() string { return systemd.StreamNodeDropIn },
}).Parse(installText))

// install holds the parameters of the script that installs the agent.
type install struct {
	// ID is the VM's ID on its host.
	ID, Node, Token string
	Server, Path    string
	// Fingerprint, if set, pins the server's key.
	Fingerprint string
}

// Pin returns the fingerprint in the form that curl takes, or "".
func (i install) Pin() (string, error) {
	if i.Fingerprint == "" {
		return "", nil
	}
	sum, err := hex.DecodeString(strings.TrimPrefix(i.Fingerprint, "sha256:"))
	return "sha256//" + base64.StdEncoding.EncodeToString(sum), err
}

// userData returns a MIME document with the VM's own user data and the script. The same input gives
// the same bytes.
//
// The script is a part of its own, and not cloud-config, because cloud-init would merge that with
// the user's and keep only one runcmd.
func userData(spec *atlasv1.VirtualMachineSpec, i install) ([]byte, error) {
	own, err := ownUserData(spec)
	if err != nil {
		return nil, err
	}
	var doc bytes.Buffer
	boundary := fmt.Sprintf("freehold-%.16x", sha256.Sum256(own))
	fmt.Fprintf(&doc, "Content-Type: multipart/mixed; boundary=%q\nMIME-Version: 1.0\n", boundary)
	// This is the test by which cloud-init recognizes a MIME document.
	head := own[:min(len(own), 4096)]
	isMIME := bytes.Contains(bytes.ToLower(head), []byte("mime-version:"))
	switch {
	case len(own) == 0:
	case isMIME:
		fmt.Fprintf(&doc, "\n--%s\n%s", boundary, own)
	default:
		// cloud-init infers the type of text/plain from the first line. It corrupts non-ASCII text
		// that is not encoded.
		fmt.Fprintf(&doc, "\n--%s\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: base64\n\n", boundary)
		const bytesPerLine = 57 // 76 characters in base64, the limit in MIME
		for line := range slices.Chunk(own, bytesPerLine) {
			doc.WriteString(base64.StdEncoding.EncodeToString(line) + "\n")
		}
	}
	fmt.Fprintf(&doc, "\n--%s\nContent-Type: text/x-shellscript\nContent-Disposition: attachment; filename=freehold-agent\n\n", boundary)
	if err := installTemplate.Execute(&doc, i); err != nil {
		return nil, err
	}
	fmt.Fprintf(&doc, "\n--%s--\n", boundary)
	if doc.Len() <= metalv1.MaxUserData {
		return doc.Bytes(), nil
	}
	var compressed bytes.Buffer
	w := gzip.NewWriter(&compressed)
	_, _ = w.Write(doc.Bytes()) // a buffer does not fail
	_ = w.Close()
	if compressed.Len() > metalv1.MaxUserData {
		return nil, fmt.Errorf("with the agent's installer, the user data exceeds %d KiB even when compressed; shorten it", metalv1.MaxUserData>>10)
	}
	return compressed.Bytes(), nil
}

// ownUserData returns the spec's user data, decoded and decompressed.
func ownUserData(spec *atlasv1.VirtualMachineSpec) ([]byte, error) {
	if spec.UserDataBase64 == "" {
		return []byte(spec.UserData), nil
	}
	data, err := base64.StdEncoding.DecodeString(spec.UserDataBase64)
	gzipMagic := []byte{0x1f, 0x8b}
	if err != nil || !bytes.HasPrefix(data, gzipMagic) {
		return data, err
	}
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err == nil {
		data, err = io.ReadAll(io.LimitReader(r, maxExpanded+1))
	}
	if err != nil {
		return nil, fmt.Errorf("decompress the user data: %w", err)
	}
	if len(data) > maxExpanded {
		return nil, fmt.Errorf("the user data exceeds %d MiB when decompressed", maxExpanded>>20)
	}
	return data, nil
}
