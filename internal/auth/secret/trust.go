package secret

import (
	"crypto/x509"
	"errors"
	"fmt"
)

// Protocol is the ALPN name offered by TLS clients that trust the CA derived from the secret. A node presents
// them the certificate signed by that CA, even if the operator has configured another one.
const Protocol = "starling-secret"

// ExplainTLSError adds a remedy to the error of a TLS handshake in which the node's certificate was rejected.
func Untrusted(err error) error {
	remedy := ""
	invalid, _ := errors.AsType[x509.CertificateInvalidError](err)
	if _, stranger := errors.AsType[x509.UnknownAuthorityError](err); stranger {
		remedy = "trust what starling ca prints; or, if the node has a certificate of your own, the authority that signed it"
	} else if _, other := errors.AsType[x509.HostnameError](err); other {
		remedy = "name the node as its certificate does, or give it a certificate with this name, too"
	} else if invalid.Reason == x509.Expired {
		remedy = "replace the certificate, which the node reads again by itself, or set the clock of this machine"
	}
	if remedy == "" {
		return err
	}
	return fmt.Errorf("%w: %s", err, remedy)
}
