package migration

import (
	"fmt"
	"path/filepath"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

// imagePrefix returns the start of the names under which the files of entry i of [vm.Desired.Images] are sent.
func imagePrefix(i int) string {
	if i == 0 {
		return ""
	}
	return fmt.Sprintf("disc%d.", i)
}

// imageFiles returns the paths of the files of a VM's image and discs, and the name under which each is sent.
func (s *Source) imageFiles(spec vm.Desired) (paths, names []string) {
	for i, image := range spec.Images() {
		for _, path := range s.ExportImage(image) {
			paths = append(paths, path)
			names = append(names, imagePrefix(i)+filepath.Base(path))
		}
	}
	return paths, names
}

func (s *Source) describeImages(spec vm.Desired) (metalv1.SourceSnapshot, error) {
	paths, names := s.imageFiles(spec)
	snapshot, err := s.Sender.Describe(paths)
	for i := range snapshot.Files {
		snapshot.Files[i].Name = names[i]
	}
	return snapshot, err
}
