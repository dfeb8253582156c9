package metal

// Limits that a host enforces on a [VMSpec].
const (
	MinCPUMillicores = 100
	MaxCPUMillicores = 32_000
	MinMemoryMiB     = 64
	MaxMemoryMiB     = 4 << 20
	MinDiskMiB       = 16
	MaxDiskMiB       = 64 << 20
	MaxDiskMiBps     = 1_000_000
	MaxDiskIOPS      = 100_000_000
	MaxNetworkMbps   = 1_000_000
	MaxSSHKeys       = 100
	MaxVolumes       = 32
	// MaxFirewallPrefixes applies to all rules combined.
	MaxFirewallPrefixes = 50

	// The remaining limits are in bytes.
	MaxSSHKey   = 16 << 10
	MaxUserData = 64 << 10
	MaxMetadata = 64 << 10 // all keys and values combined
	MaxManifest = 768 << 10
	MaxImageURL = 8192 // signed URLs are long
	MaxCmdline  = 2047 // Linux truncates its command line at 2048 bytes
)

// MaxMigrationMiBps is the highest configurable transfer rate of a migration.
const MaxMigrationMiBps = 1_000_000

// MaxVolumeManifest limits [VolumeSpec.Manifest], in bytes.
const MaxVolumeManifest = 16 << 10
