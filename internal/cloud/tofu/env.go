package tofu

import (
	"encoding/json"
	"os"
	"slices"
	"strings"
)

// Iterations is the PBKDF2 iteration count, the minimum that OpenTofu accepts. Every command pays
// for it, and more would not strengthen a passphrase of 256 random bits.
const Iterations = 200000

// Encryption returns a terraform.encryption block that enforces state and plan encryption. The real
// passphrase is passed in the environment. Configurations use an empty one, because OpenTofu 1.9
// rejects a missing one.
func Encryption(passphrase string) map[string]any {
	const method = "method.aes_gcm.state"
	key := map[string]any{"iterations": Iterations, "hash_function": "sha256", "passphrase": passphrase}
	return map[string]any{
		"key_provider": map[string]any{"pbkdf2": map[string]any{"tenant": key}},
		"method":       map[string]any{"aes_gcm": map[string]any{"state": map[string]any{"keys": "${key_provider.pbkdf2.tenant}"}}},
		"state":        map[string]any{"method": method, "enforced": true},
		"plan":         map[string]any{"method": method, "enforced": true},
	}
}

// inheritedEnv lists the variables that tofu and its providers inherit.
var inheritedEnv = []string{
	"PATH", "HOME", "TMPDIR", "LANG", "SSL_CERT_FILE", "SSL_CERT_DIR",
	"HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy",
}

// cloudEnvPrefixes match the variables that hold cloud endpoints and credentials.
var cloudEnvPrefixes = []string{"OS_", "OCI_"}

func cloudEnv() []string {
	return slices.DeleteFunc(os.Environ(), func(v string) bool {
		return !slices.ContainsFunc(cloudEnvPrefixes, func(prefix string) bool { return strings.HasPrefix(v, prefix) })
	})
}

// cloudSecrets returns the values in cloudEnv that must be redacted from logs.
func cloudSecrets() []string {
	var out []string
	for _, v := range cloudEnv() {
		name, value, _ := strings.Cut(v, "=")
		name = strings.ToUpper(name)
		const minLength = 4
		nameContains := func(part string) bool { return strings.Contains(name, part) }
		secret := slices.ContainsFunc([]string{"PASSWORD", "SECRET", "TOKEN", "PRIVATE_KEY"}, nameContains)
		if secret && !strings.HasSuffix(name, "_PATH") && len(value) >= minLength {
			out = append(out, value)
		}
	}
	return out
}

// loggingOff silences tofu and the provider SDK, which otherwise traces every attribute of every request.
var loggingOff = []string{"TF_LOG=off", "TF_LOG_SDK=off", "TF_LOG_SDK_PROTO=off", "TF_LOG_SDK_FRAMEWORK=off"}

func baseEnv() []string {
	env := append([]string{"TF_IN_AUTOMATION=1", "TF_INPUT=0", "CHECKPOINT_DISABLE=1"}, loggingOff...)
	for _, name := range inheritedEnv {
		if v, ok := os.LookupEnv(name); ok {
			env = append(env, name+"="+v)
		}
	}
	return env
}

// environment holds the per-run settings of tofu's environment.
type environment struct {
	CLIConfig  string
	Backend    string // URL of the state
	Username   string
	Password   string
	Passphrase string
	Reattach   string // TF_REATTACH_PROVIDERS, or ""
}

func (e environment) list() []string {
	enc, err := json.Marshal(Encryption(e.Passphrase))
	if err != nil {
		panic("encode the encryption block: " + err.Error())
	}
	env := append(baseEnv(),
		"TF_CLI_CONFIG_FILE="+e.CLIConfig,
		"TF_HTTP_ADDRESS="+e.Backend,
		"TF_HTTP_LOCK_ADDRESS="+e.Backend+"/lock",
		"TF_HTTP_UNLOCK_ADDRESS="+e.Backend+"/lock",
		"TF_HTTP_USERNAME="+e.Username,
		"TF_HTTP_PASSWORD="+e.Password,
		"TF_HTTP_RETRY_MAX=3",
		"TF_HTTP_RETRY_WAIT_MIN=1",
		"TF_HTTP_RETRY_WAIT_MAX=2",
		"TF_ENCRYPTION="+string(enc),
	)
	if e.Reattach != "" {
		env = append(env, "TF_REATTACH_PROVIDERS="+e.Reattach)
		env = append(env, cloudEnv()...)
	}
	// Loopback never goes through a proxy.
	return append(env, "NO_PROXY="+strings.TrimPrefix(os.Getenv("NO_PROXY")+",127.0.0.1,localhost", ","))
}
