# A web application with its database. The database lives on the encrypted disk, whose key is the same at every boot of exactly this file.
# Name images by digest (image@sha256:…) where you mean exactly one image, because this file is what is measured.
#
# The password is yours: `openssl rand -hex 16 > db-password`. `dstack build --key` seals it, and both services read it as in Docker.
services:
  web:
    image: nginx:1.29-alpine
    ports:
      - "8080:80"
    environment:
      DATABASE_HOST: db
      DATABASE_NAME: shop
      DATABASE_PASSWORD_FILE: /run/secrets/db-password
    secrets: [db-password]
    volumes:
      # The guest agent: GetKey derives keys that nobody has to write down, such as one for cookies. Mount the folder, and not the socket in
      # it, which is dead once the agent restarts (docs/agent.md, "The socket in containers").
      - /var/run/dstack:/var/run/dstack
    depends_on:
      - db
    restart: unless-stopped

  db:
    image: postgres:17-alpine
    environment:
      POSTGRES_DB: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/db-password
    secrets: [db-password]
    volumes:
      - data:/var/lib/postgresql/data
    restart: unless-stopped

secrets:
  db-password:
    file: ./db-password

volumes:
  data:
