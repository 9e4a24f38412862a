# The image is public. It has the code, and no weights.
FROM python:3.13-slim
RUN apt-get update && apt-get install -y --no-install-recommends curl && rm -r /var/lib/apt/lists
COPY requirements.txt serve.py start.sh /app/
RUN pip install --no-cache-dir -r /app/requirements.txt
CMD ["sh", "/app/start.sh"]
