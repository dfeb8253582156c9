package kubeapi

import (
	"net/http"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

func (s *Server) coreVersions(w http.ResponseWriter, r *http.Request) {
	writeJSON(w, http.StatusOK, metav1.APIVersions{
		Kind: "APIVersions", Versions: []string{"v1"},
		ServerAddressByClientCIDRs: []metav1.ServerAddressByClientCIDR{{ClientCIDR: "0.0.0.0/0", ServerAddress: r.Host}},
	})
}

func apiGroup(name string) metav1.APIGroup {
	v := metav1.GroupVersionForDiscovery{GroupVersion: name + "/v1", Version: "v1"}
	return metav1.APIGroup{Name: name, Versions: []metav1.GroupVersionForDiscovery{v}, PreferredVersion: v}
}

func (s *Server) groupList(w http.ResponseWriter, _ *http.Request) {
	list := metav1.APIGroupList{Kind: "APIGroupList", APIVersion: "v1"}
	for _, g := range groups() {
		list.Groups = append(list.Groups, apiGroup(g))
	}
	writeJSON(w, http.StatusOK, list)
}

func (s *Server) group(w http.ResponseWriter, r *http.Request) {
	name := r.PathValue("group")
	if !slices.Contains(groups(), name) {
		writeError(w, errUnknownPath)
		return
	}
	group := apiGroup(name)
	group.TypeMeta = metav1.TypeMeta{Kind: "APIGroup", APIVersion: "v1"}
	writeJSON(w, http.StatusOK, group)
}

var allVerbs = metav1.Verbs{"create", "delete", "get", "list", "patch", "update", "watch"}

func (s *Server) resourceList(w http.ResponseWriter, req *http.Request) {
	group, version := req.PathValue("group"), req.PathValue("version")
	gv := schema.GroupVersion{Group: group, Version: version}.String()
	list := metav1.APIResourceList{Kind: "APIResourceList", APIVersion: "v1", GroupVersion: gv}
	for _, r := range resources {
		if r.Group != group || r.Version != version {
			continue
		}
		list.APIResources = append(list.APIResources, metav1.APIResource{
			Name: r.Plural, SingularName: strings.ToLower(r.Kind), Namespaced: r.Namespaced, Kind: r.Kind, Verbs: allVerbs, ShortNames: r.Short,
		})
		if r == Pods {
			list.APIResources = append(list.APIResources, metav1.APIResource{
				Name: "pods/eviction", Namespaced: true, Group: "policy", Version: "v1", Kind: "Eviction", Verbs: metav1.Verbs{"create"},
			})
		}
		if r == Nodes || r == Namespaces || r == Pods {
			list.APIResources = append(list.APIResources, metav1.APIResource{
				Name: r.Plural + "/status", Namespaced: r.Namespaced, Kind: r.Kind, Verbs: metav1.Verbs{"get", "patch", "update"},
			})
		}
	}
	for _, review := range reviews {
		if review.group == group && version == "v1" {
			list.APIResources = append(list.APIResources, metav1.APIResource{Name: review.plural, Kind: review.kind, Verbs: metav1.Verbs{"create"}})
		}
	}
	if len(list.APIResources) == 0 {
		writeError(w, errUnknownPath)
		return
	}
	writeJSON(w, http.StatusOK, list)
}

// openAPI2 serves a document without schemas. kubectl asks for it as a protocol buffer, which is then empty.
func (s *Server) openAPI2(w http.ResponseWriter, r *http.Request) {
	if strings.Contains(r.Header.Get("Accept"), "+protobuf") {
		w.Header().Set("Content-Type", "application/octet-stream")
		return
	}
	writeJSON(w, http.StatusOK, map[string]any{
		"swagger": "2.0", "info": map[string]any{"title": "Kubernetes", "version": s.Version}, "paths": map[string]any{}, "definitions": map[string]any{},
	})
}

func (s *Server) openAPI3(w http.ResponseWriter, _ *http.Request) {
	writeJSON(w, http.StatusOK, map[string]any{"paths": map[string]any{}})
}
