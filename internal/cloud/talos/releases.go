package talos

import (
	"fmt"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/gendata"
	"k8s.io/apimachinery/pkg/util/version"

	cloudv1 "freehold.dev/freehold/api/cloud"
)

// Releases returns one release of each supported minor version of Talos.
func Releases() []string {
	return releases(oldestContract.Minor, newestContract.Minor, cloudv1.DefaultTalosVersion, strings.TrimPrefix(gendata.VersionTag, "v"))
}

// KubernetesReleases returns one release of each minor version of Kubernetes, up to the newest that
// Talos supports. [CheckVersions] tells which of them run on a version of Talos.
func KubernetesReleases() []string {
	newest := version.MustParseSemantic(DefaultKubernetesVersion).Minor()
	return releases(0, int(newest), cloudv1.DefaultKubernetesVersion, DefaultKubernetesVersion)
}

// releases returns a release for each minor version in a range: the known one, or else the first,
// which is the only one that is certain to exist.
func releases(oldest, newest int, known ...string) (list []string) {
	for minor := oldest; minor <= newest; minor++ {
		prefix := fmt.Sprintf("1.%d.", minor)
		release := prefix + "0"
		for _, v := range known {
			if strings.HasPrefix(v, prefix) {
				release = v
			}
		}
		list = append(list, release)
	}
	return list
}
