package kubeprobe

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
)

const systemPath = "/api/v1/namespaces/kube-system/"

// RootCA returns the PEM certificates that pods are given to verify the API server, or "" if there are none yet.
func (c *Client) RootCA(ctx context.Context) (string, error) {
	var configMap struct{ Data map[string]string }
	if err := ignoreNotFound(c.get(ctx, systemPath+"configmaps/kube-root-ca.crt", &configMap)); err != nil {
		return "", fmt.Errorf("read the CA of pods: %w", err)
	}
	return configMap.Data["ca.crt"], nil
}

// SetBootstrapToken replaces the secret part of the bootstrap token with the given ID. It does nothing if
// there is no such token, because Talos then creates it.
func (c *Client) SetBootstrapToken(ctx context.Context, id, secret string) error {
	patch := map[string]any{"stringData": map[string]string{"token-secret": secret}}
	err := c.do(ctx, http.MethodPatch, systemPath+"secrets/bootstrap-token-"+url.PathEscape(id), "application/merge-patch+json", patch, nil)
	if code := Code(err); code != 0 && code != http.StatusNotFound {
		return fmt.Errorf("replace the bootstrap token: status %d %s", code, http.StatusText(code)) // The message may quote it.
	}
	if err = ignoreNotFound(err); err != nil {
		return fmt.Errorf("replace the bootstrap token: %w", err)
	}
	return nil
}

// ResetExtensionTrust makes extension API servers forget former CAs. API servers only ever add to the
// ConfigMap that lists them, but create it again once it is deleted.
func (c *Client) ResetExtensionTrust(ctx context.Context) error {
	if err := ignoreNotFound(c.do(ctx, http.MethodDelete, systemPath+"configmaps/extension-apiserver-authentication", "", nil, nil)); err != nil {
		return fmt.Errorf("reset the CAs of extension API servers: %w", err)
	}
	return nil
}
