# Serves a model that its owner has sealed for this app. Replace the image, the address and the signer by yours; all three are measured.
services:
  model:
    image: registry.example/private-model:1
    ports: ["8000:8000"]
    environment:
      MODEL_URL: https://models.example/model.age
      MODEL_SIGNER: "0000000000000000000000000000000000000000000000000000000000000000"
    tmpfs: [/run/model]
    volumes:
      # With this mount, `dstack build` adds dstack-util and the cluster's addresses to the guest.
      - /dstack/util:/dstack/util:ro
      - /var/run/dstack.sock:/var/run/dstack.sock
    restart: on-failure

x-dstack:
  egress: ["models.example:443"]
