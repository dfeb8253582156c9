package atlas

import "freehold.dev/freehold/api/meta"

// SSHKey holds public keys that a user has saved. It is Ready if the user's new VMs get them.
type SSHKey = meta.Resource[SSHKeySpec, SSHKeyStatus]

// SSHKeySpec is the content of an [SSHKey].
type SSHKeySpec struct {
	PublicKeys []string `json:"publicKeys" doc:"Public keys, each a line such as the one in ~/.ssh/id_ed25519.pub."`
	User       string   `json:"user,omitempty" doc:"The user whose new VMs get the keys. The default is the caller. Only an admin can name another user, who must then confirm the keys. Cannot be changed."`
}

// SSHKeyStatus is the state of an [SSHKey].
type SSHKeyStatus struct {
	meta.Readiness
	Fingerprints []string `json:"fingerprints,omitempty" doc:"The SHA-256 fingerprint of each key."`
	UserUID      string   `json:"userUID,omitempty" doc:"The UID of the user, once that user has saved or confirmed the keys."`
}

// AnnotationSSHKeysFrom names the user whose saved keys a VM was given, until its keys are changed.
const AnnotationSSHKeysFrom = "freehold.dev/ssh-keys-from"

// VMLog is a page of the output of a VM's serial port.
type VMLog struct {
	Data      []byte `json:"data" doc:"The output, in base64."`
	Next      string `json:"next" doc:"The value of the parameter after for the next page."`
	Remaining int64  `json:"remaining" doc:"The number of bytes that follow this page."`
	Skipped   int64  `json:"skipped,omitempty" doc:"The number of requested bytes before this page that the host no longer keeps."`
}
