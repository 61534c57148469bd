#!/bin/sh
# Generates the files of this directory with OpenSSL: a CA, and node 3 with its key in every form that
# OpenSSL writes. Nobody uses these keys for anything else. Run it in this directory.
set -eu
cluster=00000000000000000000000000000007
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -keyout ca.key -out ca.pem -days 36500 \
    -subj "/CN=an authority made by OpenSSL" 2>/dev/null
cat > node.ext <<EOF
basicConstraints = CA:FALSE
keyUsage = digitalSignature
extendedKeyUsage = serverAuth, clientAuth
subjectAltName = URI:consensus://$cluster/node/3, DNS:n3.$cluster.consensus.invalid
EOF
issue() { # of the key $1.key, for one day more than a century
    openssl req -new -key "$1.key" -subj "/CN=node 3" |
        openssl x509 -req -CA ca.pem -CAkey ca.key -days 36500 -extfile node.ext -out "$1.pem" 2>/dev/null
}
openssl ecparam -genkey -name prime256v1 -out sec1.key    # with its parameters in front
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out pkcs8-ec.key 2>/dev/null
openssl genpkey -algorithm ED25519 -out pkcs8-ed25519.key
openssl genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out pkcs8-rsa.key 2>/dev/null
openssl rsa -in pkcs8-rsa.key -traditional -out pkcs1.key 2>/dev/null
for key in sec1 pkcs8-ec pkcs8-ed25519 pkcs8-rsa; do issue $key; done
cp pkcs8-rsa.pem pkcs1.pem
openssl pkcs8 -topk8 -in sec1.key -passout pass:secret -out encrypted.key
openssl ec -in sec1.key -aes128 -passout pass:secret -out encrypted-sec1.key 2>/dev/null
# Without `crlnumber`, OpenSSL writes a revocation list of version 1.
: > index
printf '[ca]\ndefault_ca=d\n[d]\ndatabase=index\ndefault_md=sha256\n' > ca.cnf
openssl ca -config ca.cnf -cert ca.pem -keyfile ca.key -gencrl -crldays 36500 -out crl-version-1.pem
rm ca.key node.ext ca.cnf index
