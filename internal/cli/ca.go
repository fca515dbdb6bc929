package cli

import (
	"github.com/starling-kv/starling/internal/auth/secret"
)

type CACmd struct {
	SecretFile string `type:"path" placeholder:"FILE" env:"STARLING_SECRET_FILE" help:"Secret of the cluster, as for serve."`
}

// Help is the detail below the flags.
func (*CACmd) Help() string {
	return `Clients that trust what this prints trust every node of the cluster. Where the file
holds several secrets, there is a certificate for each, so that clients trust the
next one before nodes use it. It is no secret.

Examples:
  starling ca --secret-file /etc/starling/secret > ca.pem
  curl --cacert ca.pem https://127.0.0.1:8701/kv/carts/ann
  starling get --ca ca.pem --endpoint 127.0.0.1:8701 carts/ann`
}

// Run prints the certificate authorities of a cluster.
func (c *CACmd) Run(env *Env) error {
	set, err := c.loadSecrets(env.Getenv)
	if err != nil {
		return err
	}
	text, err := set.PEM()
	if err != nil {
		return err
	}
	_, err = env.Stdout.Write(text)
	return err
}

func (c *CACmd) loadSecrets(getenv func(string) string) (secret.Set, error) {
	variable := getenv(SecretVariable)
	if c.SecretFile == "" && variable == "" {
		return nil, Usagef("name the file with the secret of the cluster by --secret-file, or set %s", SecretVariable)
	}
	return ReadSecrets(c.SecretFile, variable)
}
